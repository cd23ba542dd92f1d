"""Fits real tables with skrub and LightGBM, in a process of its own; started by encoding_rules.py.

    python tests/benchmarks/encoding_peer.py SPLITS_FILE

Prints the test losses of each table as JSON.
"""

import json
import sys
import warnings

import pandas as pd
from lightgbm import LGBMClassifier, LGBMRegressor
from real_tables import Split
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer
from skrub import TableVectorizer, ToCategorical


def measure_loss(split: Split) -> float:
    # LightGBM rejects some characters in names.
    number_columns = FunctionTransformer(lambda X: X.set_axis(range(X.shape[1]), axis=1))
    trees = LGBMClassifier if split.has_classes else LGBMRegressor
    vectorizer = TableVectorizer(low_cardinality=ToCategorical())
    return split.measure_loss(
        make_pipeline(vectorizer, number_columns, trees(verbose=-1, n_jobs=1))
    )


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    tables = pd.read_pickle(sys.argv[1])  # noqa: S301 - from the benchmark
    print(json.dumps({name: [*map(measure_loss, splits)] for name, splits in tables.items()}))
