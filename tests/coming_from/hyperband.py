"""Hyperband finds the parameters of a model that learns in pieces."""

import numpy as np
from dask.distributed import Client
from dask_ml.datasets import make_classification
from dask_ml.model_selection import HyperbandSearchCV, train_test_split
from scipy.stats import loguniform
from sklearn.linear_model import SGDClassifier

client = Client(processes=False, n_workers=1, threads_per_worker=2, dashboard_address=":0")

X, y = make_classification(
    n_samples=5_000, n_features=20, n_informative=4, chunks=500, random_state=0, class_sep=2.0
)
X_train, X_test, y_train, y_test = train_test_split(X, y, test_size=0.2, random_state=0)

params = {"alpha": loguniform(1e-5, 1e0), "average": [True, False], "l1_ratio": np.linspace(0, 1)}
clf = SGDClassifier(penalty="elasticnet", tol=1e-5, n_iter_no_change=20, random_state=0)
search = HyperbandSearchCV(clf, params, max_iter=9, random_state=0)
search.fit(X_train, y_train, classes=[0, 1])
print(search.best_params_)

score = search.score(X_test, y_test)
client.close()
assert score >= 0.82  # scikit-learn's RandomizedSearchCV reaches 0.826 to 0.834
