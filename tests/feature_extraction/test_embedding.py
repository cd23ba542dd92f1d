"""Embeddings are those of the model for text of every container, and errors name the remedy."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path

import dask.array as da
import dask.bag as db
import dask.dataframe as dd
import huggingface_hub
import numpy as np
import pandas as pd
import polars as pl
import pytest
from sklearn.pipeline import make_pipeline
from support.requirements import skip_unless_in_ci

import dask_dml as dml
from dask_dml.compose import make_column_transformer
from dask_dml.errors import DataError, ModelError
from dask_dml.feature_extraction._embedding import _fetch_model_files
from dask_dml.feature_extraction.text import TextEmbedder
from dask_dml.linear_model import LogisticRegression

TEXTS = [
    "That is a happy person",
    "That is a happy dog",
    "That is a very happy person",
    "Today is a sunny day",
    "Tea. " * 50,
    "Words " * 400,
]


@pytest.fixture(scope="module")
def folder():
    """The folder of the default model, which the first run downloads."""
    try:
        wanted = ["*.json", "onnx/model.onnx"]
        return Path(huggingface_hub.snapshot_download(TextEmbedder().model, allow_patterns=wanted))
    except OSError as error:
        skip_unless_in_ci(f"the model hub is unreachable: {error}")


@pytest.fixture(scope="module")
def vectors(folder):
    return TextEmbedder().fit_transform(TEXTS)


@pytest.mark.slow
def test_similarities_are_those_that_the_model_is_known_for(vectors):
    assert vectors.dtype == np.float32
    # From the example of the hub's documentation for sentence-transformers/all-MiniLM-L6-v2.
    np.testing.assert_allclose(vectors[1:4] @ vectors[0], [0.694577, 0.942915, 0.256876], atol=1e-5)
    np.testing.assert_allclose(np.linalg.norm(vectors, axis=1), 1.0, rtol=1e-6)


@pytest.mark.slow
def test_neighbors_in_a_batch_and_containers_change_nothing(vectors):
    embedder = TextEmbedder().fit(TEXTS)
    series = pd.Series(TEXTS, index=range(10, 16), name="review")
    lazy = dd.from_pandas(series, npartitions=3)
    names = embedder.get_feature_names_out().tolist()
    for X, kind in (
        (np.array(TEXTS), np.ndarray),
        (series, np.ndarray),
        (series.to_frame(), pd.DataFrame),
        (pl.DataFrame({"review": TEXTS}), pl.DataFrame),
        (lazy, da.Array),
        (lazy.to_frame(), dd.DataFrame),
        (db.from_sequence(TEXTS, npartitions=6), da.Array),
    ):
        found = embedder.transform(X)
        assert isinstance(found, kind)
        assert found.shape[1] == len(names) == 384
        if kind not in {np.ndarray, da.Array}:
            assert list(found.columns) == names
        found = found.compute() if hasattr(found, "compute") else found
        np.testing.assert_allclose(np.asarray(found), vectors, atol=1e-6)
    assert embedder.transform(lazy.to_frame()).compute().index.equals(series.index)


@pytest.mark.slow
def test_lazy_text_stays_lazy_if_set_output_asks_for_frames(vectors):
    lazy = dd.from_pandas(pd.Series(TEXTS), npartitions=3)
    found = TextEmbedder().set_output(transform="pandas").fit_transform(lazy)
    assert isinstance(found, dd.DataFrame)
    np.testing.assert_allclose(found.compute(), vectors, atol=1e-6)


def test_missing_text_is_zero_and_other_values_are_refused(vectors):
    embedder = TextEmbedder().fit(TEXTS)
    found = embedder.transform([None, np.nan, " ", TEXTS[0].encode()])
    assert not found[:3].any()
    np.testing.assert_allclose(found[3], vectors[0], atol=1e-6)
    with pytest.raises(DataError, match=r"'price' of X has 3\.5 in row 1, a float.* astype\(str\)"):
        embedder.transform(pd.DataFrame({"price": ["3.5", 3.5]}))
    with pytest.raises(DataError, match=r"'price' of X has float64 values.* astype\(str\)"):
        embedder.transform(dd.from_pandas(pd.DataFrame({"price": [3.5]}), npartitions=1))


@pytest.mark.slow
def test_a_pipeline_learns_from_a_model_in_a_folder_and_is_saved(folder, tmp_path):
    texts = ["I loved it", "What a joy", "Terrible", "I hated every minute"] * 3
    frame = pd.DataFrame({"text": texts, "good": [1, 1, 0, 0] * 3})
    lazy = dd.from_pandas(frame, npartitions=2)
    model = make_pipeline(TextEmbedder(folder), LogisticRegression())
    model.fit(lazy["text"], lazy["good"])
    assert model.predict(["Wonderful", "Awful"]).tolist() == [1, 0]
    dml.save(model, tmp_path / "model.zarr")
    loaded = dml.load_model(tmp_path / "model.zarr")
    np.testing.assert_array_equal(loaded.predict_proba(texts), model.predict_proba(texts))


def test_a_model_that_is_not_there_is_an_error_that_says_what_to_do(tmp_path, monkeypatch):
    with pytest.raises(ModelError, match=r"lacks one of them: choose a model with an ONNX file"):
        TextEmbedder(tmp_path).fit(TEXTS)
    with pytest.raises(TypeError, match="must be the name of a model or a folder, got 3"):
        TextEmbedder(3).fit(TEXTS)
    (tmp_path / "tokenizer.json").write_text("{}")
    (tmp_path / "model.onnx").write_text("version https://git-lfs.github.com/spec/v1")
    with pytest.raises(ModelError, match=r"is damaged, .* `git lfs pull`"):
        TextEmbedder(tmp_path).fit(TEXTS)
    # Nobody listens there.
    monkeypatch.setattr(huggingface_hub.constants, "ENDPOINT", "http://127.0.0.1:9")
    for name in ("nobody/has-this-model", "no/such/folder"):
        with pytest.raises(ModelError, match="Check the name and the network, or download"):
            TextEmbedder(name).fit(TEXTS)
    monkeypatch.setitem(sys.modules, "tokenizers", None)
    with pytest.raises(ImportError, match=r"pip install onnxruntime"):
        TextEmbedder().fit(TEXTS)


@pytest.mark.slow
def test_embeddings_stand_beside_other_columns(vectors, tmp_path):
    table = pd.DataFrame({"review": TEXTS, "stars": np.arange(6.0)})
    frame = dd.from_pandas(table, npartitions=2)
    columns = make_column_transformer((TextEmbedder(), "review"), remainder="passthrough")
    dml.save(columns.fit(frame), tmp_path / "columns.zarr")
    rows = dml.load_model(tmp_path / "columns.zarr").transform(frame).compute()
    np.testing.assert_allclose(rows, np.column_stack([vectors, table["stars"]]), atol=1e-5)
    assert [*rows.columns] == [*columns.fit_transform(table).columns]


@pytest.mark.slow
def test_settings_that_a_cache_lacks_are_fetched_and_never_guessed(folder, tmp_path, monkeypatch):
    repository = folder.parents[1]
    copy = shutil.copytree(repository, tmp_path / repository.name, symlinks=True)
    settings = copy / "snapshots" / folder.name / "tokenizer_config.json"
    settings.unlink()
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))
    with monkeypatch.context() as offline:
        offline.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
        with pytest.raises(ModelError, match="could not be downloaded"):
            _fetch_model_files(TextEmbedder().model, revision="")
    _fetch_model_files(TextEmbedder().model, revision="")
    assert settings.exists()
