"""Sentiment of reviews: hashed words, and a linear model that learns block by block."""

import dask.dataframe as dd
import numpy as np
import pandas as pd
from dask_ml.feature_extraction.text import HashingVectorizer
from dask_ml.wrappers import Incremental
from sklearn.linear_model import SGDClassifier

rng = np.random.default_rng(0)
words = [
    ["boring", "dull", "noisy", "broken", "late", "slow", "poor", "plot", "actor", "film"],
    ["great", "lovely", "quiet", "solid", "fast", "superb", "fun", "plot", "actor", "film"],
]
stars = rng.integers(0, 2, 3_000)
reviews = pd.DataFrame(
    {"text": [" ".join(rng.choice(words[s], 4)) for s in stars], "positive": stars}
)
df = dd.from_pandas(reviews, npartitions=10)
train = df.partitions[:8]
test = df.partitions[8:]

vect = HashingVectorizer(n_features=2**12, alternate_sign=False)
X_train = vect.fit_transform(train["text"])
X_test = vect.transform(test["text"])

clf = Incremental(SGDClassifier(random_state=0), scoring="accuracy", random_state=0)
clf.fit(X_train, train["positive"].values, classes=[0, 1])
score = clf.score(X_test, test["positive"].values)
assert score >= 0.99  # scikit-learn reaches 0.998
