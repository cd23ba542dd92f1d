"""Encoded columns go to a booster by partitions, as XGBoost's Dask interface takes them."""

import dask
import dask.dataframe as dd
import numpy as np
import pandas as pd
from dask_ml.preprocessing import Categorizer, OrdinalEncoder
from sklearn.ensemble import HistGradientBoostingClassifier

rng = np.random.default_rng(0)
n = 5_000
trips = pd.DataFrame(
    {
        "zone": rng.choice(["airport", "center", "harbour", "suburb"], n),
        "hour": rng.integers(0, 24, n),
        "distance": rng.gamma(2.0, 3.0, n),
    }
)
late = (trips["zone"] == "center") & trips["hour"].between(7, 18) | (trips["distance"] > 12)
trips["late"] = (late ^ (rng.random(n) < 0.05)).astype(int)
df = dd.from_pandas(trips, npartitions=5)

X = Categorizer().fit_transform(df[["zone", "hour", "distance"]])
X = OrdinalEncoder().fit_transform(X)
y = df["late"]
assert X.npartitions == y.npartitions
assert X.divisions == y.divisions

parts = [dask.delayed(tuple)(part) for part in zip(X.to_delayed(), y.to_delayed(), strict=True)]
*train, (X_test, y_test) = dask.compute(*parts)
X_train, y_train = (pd.concat(own) for own in zip(*train, strict=True))
model = HistGradientBoostingClassifier(max_iter=40, random_state=0).fit(X_train, y_train)
score = model.score(X_test, y_test)
assert score >= 0.955  # dask-ml reaches 0.959
