"""Models that were saved earlier still load, and the saved format changes only deliberately."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
import sklearn
from support.saved_models import ARCHIVE, MODELS, fit_and_save, predict

import dask_dml as dml
from dask_dml._data.zarr.saved_arrays import load_arrays
from dask_dml.errors import DataWarning

# These have defaults, so the archive need not be replaced, and keeps the models of version 0.1.0.
OPTIONAL_KEYS = {
    "counterparts",
    "first_year",
    "is_undecided",
    "offset",
    "largest_id",
    "common",
    "common/tuple",
    "bounds",
    "bounds/tuple",
    "encoding",
    "encodings",
    "high_cardinality",
    "target_type",
    "fold_by",
    "groups",
    "time",
    "_holdout",
    "_holdout/tuple",
    "counts_days",
    "reader_version",
    "added",
    "has_many_strings",
    "has_exact_ids",
    "_n_one_hot",
    "max_thresholds",
    "refit",
    "store_words",
}
# The archive also records the version of a library that we no longer use.
RETIRED_KEY = "/environment/numba"
ADVICE = (
    "The format of saved models has changed, which affects the files that users already have. If "
    "that is deliberate, run `python tests/support/saved_models.py`, commit the new archive, and "
    "mention the change in CHANGELOG.md."
)


@pytest.fixture(scope="module")
def fixtures(tmp_path_factory):
    folder = tmp_path_factory.mktemp("saved")
    shutil.unpack_archive(ARCHIVE, folder)
    return folder


def list_keys(data, path: str) -> Iterator[str]:
    """Yield the path of every key in JSON data, ignoring values and positions in lists."""
    if isinstance(data, list):
        for item in data:
            yield from list_keys(item, path)
    # Whether a number is finite may depend on the CPU, so its tag counts as a value.
    elif isinstance(data, dict) and [*data] != ["float"]:
        for key, item in data.items():
            here = f"{path}/{item[0] if key == 'object' else key}"
            yield here
            yield from list_keys(item, here)


def read_structure(folder: Path) -> set[str]:
    """Return the keys of the stores in a folder, and the names and types of their arrays."""
    structure = set()
    for store in folder.iterdir():
        arrays, attributes = load_arrays(store)
        structure |= {f"{store.name}/{name}: {a.ndim}-d {a.dtype}" for name, a in arrays.items()}
        structure |= {*list_keys(attributes, store.name)}
    return structure


def without_private_details(structure: set[str]) -> set[str]:
    """Keep only the public fitted attributes from the state of transformers."""
    return {
        key
        for key in structure
        if "/state/" not in key or (key.endswith("_") and "/_" not in key.partition("/state")[2])
    }


@pytest.mark.parametrize("name", MODELS)
def test_a_model_that_was_saved_earlier_predicts_the_same(fixtures, name):
    stores = [*(fixtures / name).iterdir()]
    expected = json.loads((fixtures / "expected.json").read_text(encoding="utf-8"))[name]
    try:
        with pytest.warns(DataWarning, match="read decimals.*fit it again") as caught:
            model = dml.load_model(stores if len(stores) > 1 else stores[0])
        assert [each.category for each in caught].count(DataWarning) == 1
        # Some features are float32, and their last bits depend on the CPU.
        np.testing.assert_allclose(predict(name, model), expected, rtol=1e-5, atol=1e-6)
    except Exception as error:
        error.add_note(ADVICE)
        raise


@pytest.mark.parametrize("name", MODELS)
def test_a_model_is_saved_with_the_same_keys_as_earlier(fixtures, name, tmp_path):
    fit_and_save(name, tmp_path)
    earlier = {key for key in read_structure(fixtures / name) if not key.endswith(RETIRED_KEY)}
    today = read_structure(tmp_path / name)
    saved_with = load_arrays(fixtures / "linear" / "model.zarr")[1]["environment"]["scikit-learn"]
    if name == "columns" and saved_with != sklearn.__version__:
        # These transformers inherit their parameters and private attributes from scikit-learn.
        earlier = without_private_details(earlier)
        today = without_private_details(today)
    optional = tuple(f"/{key}" for key in OPTIONAL_KEYS)
    today = {key for key in today if key in earlier or not key.endswith(optional)}
    added = sorted(today - earlier)
    removed = sorted(earlier - today)
    assert today == earlier, f"Added: {added}. Removed: {removed}. {ADVICE}"
