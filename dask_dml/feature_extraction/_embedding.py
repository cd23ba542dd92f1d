"""Embeddings of text by pretrained models, which ONNX Runtime computes.

Tasks have the name of a model and not its weights: each worker loads it once. A model uses one
thread for each task, and so for each thread of a worker.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import field
from functools import lru_cache, partial
from pathlib import Path
from threading import Lock
from typing import Any, Self

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from sklearn.base import BaseEstimator, ClassNamePrefixFeaturesOutMixin, TransformerMixin
from sklearn.utils.validation import check_is_fitted

from dask_dml._base.persistence import SavedWhole
from dask_dml._base.set_output import in_container
from dask_dml._data.dask_collections import FrameEncoding
from dask_dml._utils.param_validation import (
    Count,
    check_parameters,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.resources import n_cores
from dask_dml.errors import ModelError
from dask_dml.feature_extraction._documents import encode_blocks, open_documents, read_documents

Vectors = NDArray[np.float32]

# Names of the model's file in a repository or folder, and the other files that are read.
_MODELS = ("onnx/model.onnx", "model.onnx")
_TOKENIZER = "tokenizer.json"
_SETTINGS = ("config.json", "tokenizer_config.json", "1_Pooling/config.json")
# Texts that a model reads at a time. More are not faster on a processor, and take more memory.
_BATCH = 16


@with_parameters
class TextEmbedder(  # type: ignore[call-arg]
    ClassNamePrefixFeaturesOutMixin,
    TransformerMixin,
    SavedWhole,
    BaseEstimator,
    auto_wrap_output_keys=None,
):
    """Turn text into columns that say what it means, by a pretrained model.

    Texts with similar meanings get similar rows, also if they share no word. A row is the mean of
    the model's vectors for all tokens, or the first vector if the model's settings say so, scaled
    to length 1. Missing and empty text gets zeros.

    Lazy text is embedded on the workers, block by block. This takes far longer than to fit a linear
    model: if the features do not fit into the workers' memory, store them once with
    `dask_dml.write_dataset`.

    Parameters
    ----------
    model : str or Path
        Name of a model on the Hugging Face Hub that has an ONNX file, or a folder with such a
        model, which all workers can read. The default is for English, and takes 90 MB.
    max_tokens : int
        Longer text is cut after this many tokens, which are words or parts of words, or at the
        limit of the model.

    Attributes
    ----------
    revision_ : str
        Version of the model on the hub, which workers and loaded estimators use too; "" for a
        folder.

    Notes
    -----
    Needs ``pip install 'dask-dml[embeddings]'``, also on the workers. A saved estimator has the
    name and the revision of its model, and not the weights.

    References
    ----------
    Reimers & Gurevych 2019, "Sentence-BERT: sentence embeddings using Siamese BERT-networks".

    Examples
    --------
    >>> from dask_dml.feature_extraction.text import TextEmbedder
    >>> texts = ["The soup was cold.", "My dinner had no warmth.", "The train left at noon."]
    >>> vectors = TextEmbedder().fit_transform(texts)  # doctest: +SKIP
    >>> (vectors[0] @ vectors[1:].T).round(1)  # doctest: +SKIP
    array([0.5, 0.1], dtype=float32)
    """

    model: Any = field(default="Xenova/all-MiniLM-L6-v2", kw_only=False)
    max_tokens: Count = 256

    def fit(self, X: Any, y: Any = None) -> Self:
        """Find the model, and download it if it is not there yet. It learns nothing from X.

        Raises
        ------
        ModelError
            If the model cannot be found or read.
        ImportError
            If the packages of the extra ``embeddings`` are not installed.
        """
        check_parameters(self)
        if not isinstance(self.model, str | Path):
            raise wrong_argument(self, "model", "the name of a model or a folder", TypeError)
        open_documents(X)
        folder = _find_files(str(self.model), "")
        self.revision_ = "" if Path(self.model).is_dir() else folder.name
        self._n_features_out = self._load().width
        return self

    def transform(self, X: Any) -> Any:
        """Return the embeddings of text.

        Parameters
        ----------
        X : list, array, Series, frame with one column, or dask Bag, array or frame

        Returns
        -------
        float32 array or frame of shape (n, p)
            Lazy for lazy text. A frame with one column gives a frame, and other text an array.
        """
        check_is_fitted(self)
        documents = open_documents(X)
        if isinstance(documents, FrameEncoding):
            none = np.empty((0, self._n_features_out), np.float32)
            found: Any = encode_blocks(documents, self._embed_partition, none)
        else:
            found = self._load().embed(documents, n_cores())
        is_table = len(getattr(X, "shape", ())) == 2
        return in_container(found, X if is_table else None, self)

    def _load(self) -> Model:
        with _loading:  # otherwise each thread of a worker would load it
            return _load_once(str(self.model), self.revision_, int(self.max_tokens))

    def _embed_partition(self, part: Any) -> Vectors:
        return self._load().embed(read_documents(part.iloc[:, 0]))

    @property
    def _names_out(self) -> Any:
        return pd.Index(self.get_feature_names_out(), dtype=object)

    def _state(self) -> dict[str, Any]:
        return vars(self) | {"model": str(self.model)}


# scikit-learn would also wrap both methods, and compute lazy rows.
TextEmbedder._sklearn_auto_wrap_output_keys = {"transform"}


class Model:
    """A pretrained model of text in this process; ``width`` is the length of its vectors."""

    def __init__(self, folder: Path, max_tokens: int) -> None:
        from onnxruntime import InferenceSession, SessionOptions
        from tokenizers import Tokenizer

        settings: list[dict[str, Any]] = [
            json.loads(path.read_text("utf-8")) if (path := folder / name).exists() else {}
            for name in _SETTINGS
        ]
        config, tokens, pooling = settings
        self._takes_first = pooling.get("pooling_mode_cls_token", False)
        self._padding = config.get("pad_token_id") or 0
        limits = tokens.get("model_max_length"), config.get("max_position_embeddings"), max_tokens
        options = SessionOptions()
        options.intra_op_num_threads = options.inter_op_num_threads = 1
        path = next(path for name in _MODELS if (path := folder / name).exists())
        self._session = InferenceSession(str(path), options, providers=["CPUExecutionProvider"])
        self._tokenizer = Tokenizer.from_file(str(folder / _TOKENIZER))
        self._tokenizer.no_padding()
        self._tokenizer.enable_truncation(int(min(filter(None, limits))))
        self.width = self._run([self._tokenizer.encode("a").ids]).shape[1]

    def embed(self, texts: Sequence[str | bytes], n_threads: int = 1) -> Vectors:
        """Return a row for each text, with zeros where it is empty."""
        plain = [t.decode("utf-8", "replace") if isinstance(t, bytes) else t for t in texts]
        # One by one, since the tokenizer would use all cores for several.
        tokens: list[list[int]] = [
            self._tokenizer.encode(text).ids if text.strip() else [] for text in plain
        ]
        lengths = np.array([*map(len, tokens)], np.intp)
        # Texts of the same length need no padding.
        order = np.argsort(lengths, kind="stable")[np.count_nonzero(lengths == 0) :]
        batches = [order[at : at + _BATCH] for at in range(0, len(order), _BATCH)]
        vectors = np.zeros((len(texts), self.width), np.float32)
        with ThreadPoolExecutor(n_threads) as pool:
            found = pool.map(lambda batch: self._run([tokens[i] for i in batch]), batches)
            for batch, rows in zip(batches, found, strict=True):
                vectors[batch] = rows
        return vectors

    def _run(self, tokens: Sequence[Sequence[int]]) -> Vectors:
        """Embed a batch of texts, given the numbers of their tokens."""
        n_tokens = np.array([*map(len, tokens)])
        mask = np.arange(n_tokens.max()) < n_tokens[:, None]
        numbers = np.full(mask.shape, self._padding, np.int64)
        numbers[mask] = np.concatenate(tokens)
        given = {
            "input_ids": numbers,
            "attention_mask": mask.astype(np.int64),
            "token_type_ids": np.zeros_like(numbers),
        }
        inputs = {each.name: given[each.name] for each in self._session.get_inputs()}
        found = next(each for each in self._session.run(None, inputs) if each.ndim == 3)
        pooled = found[:, 0] if self._takes_first else (found * mask[:, :, None]).sum(axis=1)
        return np.asarray(pooled / np.linalg.norm(pooled, axis=1, keepdims=True), np.float32)


_loading = Lock()


@lru_cache(maxsize=2)
def _load_once(model: str, revision: str, max_tokens: int) -> Model:
    folder = _find_files(model, revision)
    try:
        return Model(folder, max_tokens)
    except Exception as error:  # the packages have no base for their exceptions
        raise ModelError(
            f"the model in {folder} is damaged, or makes no vectors of tokens: {error!r}; choose "
            "one for sentence-transformers, and run `git lfs pull` if the folder is a git clone"
        ) from error


def _find_files(model: str, revision: str) -> Path:
    """Return the folder with the files of a model, from the hub if it is no folder itself."""
    try:
        import onnxruntime  # noqa: F401
        import tokenizers  # noqa: F401
        from huggingface_hub import snapshot_download
    except ImportError as error:
        raise ImportError(
            "TextEmbedder needs onnxruntime, tokenizers and huggingface_hub, also on the workers: "
            "pip install 'dask-dml[embeddings]'",
            name=error.name,
        ) from error
    folder = Path(model)
    if not folder.is_dir():
        wanted = [_TOKENIZER, *_SETTINGS, *(f"{name}*" for name in _MODELS)]
        find = partial(snapshot_download, model, revision=revision or None, allow_patterns=wanted)
        try:
            with suppress(OSError):  # it may not be there yet
                folder = Path(find(local_files_only=True))
            if not _is_complete(folder):
                folder = Path(find())
        except (OSError, ValueError) as error:
            raise ModelError(
                f"TextEmbedder(model={model!r}) is no folder here, and could not be downloaded "
                f"from the model hub: {error}. Check the name and the network, or download the "
                "model elsewhere and give its folder, which all workers must be able to read"
            ) from error
    if not _is_complete(folder):
        raise ModelError(
            f"TextEmbedder(model={model!r}) needs {_TOKENIZER} and {_MODELS[0]}, and {folder} "
            "lacks one of them: choose a model with an ONNX file, or make one with "
            "`optimum-cli export onnx`"
        )
    return folder


def _is_complete(folder: Path) -> bool:
    has_model = any((folder / name).exists() for name in _MODELS)
    return has_model and (folder / _TOKENIZER).exists()
