"""Text embeddings from pretrained models, computed with ONNX Runtime.

Tasks carry the model's name rather than its weights, and each worker loads the model once.
Inference is single-threaded within a task, so it uses one core per worker thread.
"""

from __future__ import annotations

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, field
from functools import lru_cache, partial
from pathlib import Path
from threading import Lock
from typing import Any, Self

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from sklearn.base import BaseEstimator, ClassNamePrefixFeaturesOutMixin
from sklearn.utils.validation import check_is_fitted

from dask_dml._data.inputs.set_output import RowTransformer
from dask_dml._data.inputs.transformer_input import LazyInput
from dask_dml._data.models.persistence import SavedWhole
from dask_dml._utils.batches import iter_batches
from dask_dml._utils.forks import freed_after_fork
from dask_dml._utils.param_validation import (
    Count,
    check_parameters,
    with_parameters,
    wrong_argument,
)
from dask_dml._utils.resources import n_cores
from dask_dml.errors import ModelError
from dask_dml.feature_extraction._documents import encode_documents, open_documents, read_documents
from dask_dml.feature_extraction._recipe import (
    POOLING,
    SETTINGS,
    Recipe,
    read_recipe,
    read_settings,
)

Vectors = NDArray[np.float32]

# The files of a model, relative to its folder or Hub repository: the two possible locations of the
# ONNX file, and the tokenizer.
_MODELS = ("onnx/model.onnx", "model.onnx")
_TOKENIZER = "tokenizer.json"
_DEFAULT_MODEL = "Xenova/all-MiniLM-L6-v2"  # It has no settings for sentence-transformers.
_CONFIGS = ("config.json", "tokenizer_config.json")
_POOLED_OUTPUT = "sentence_embedding"
# Number of texts per inference batch. Larger batches use more memory and are no faster on a CPU.
_BATCH_SIZE = 16


@with_parameters
class TextEmbedder(ClassNamePrefixFeaturesOutMixin, RowTransformer, SavedWhole, BaseEstimator):
    """Turn text into sentence embeddings with a pretrained model.

    Texts with similar meanings get similar vectors, even if they have no word in common. A text's
    token vectors are pooled as the model's settings for sentence-transformers say, or else
    averaged, and the result is scaled to unit norm. The model's default prompt is put before each
    text. Missing and empty texts give zeros.

    Dask input is embedded on the workers, block by block. Embedding takes far longer than fitting a
    linear model. If the embeddings do not fit in the workers' memory, save them with
    `dask_dml.write_dataset`, so that they are computed only once.

    Parameters
    ----------
    model : str or Path
        Name of a model on the Hugging Face Hub that includes an ONNX file, or a folder with such a
        model that all workers can read. The default is a 90 MB model for English.
    max_tokens : int
        Texts are truncated to this many tokens (words or parts of words), or to the model's own
        limit if that is lower.

    Attributes
    ----------
    revision_ : str
        Revision of the model on the Hub, or "" for a folder. Workers and reloaded estimators use
        the same revision.

    Notes
    -----
    Requires the extra ``embeddings``, on the workers too. A saved estimator stores
    the name and revision of its model, not the weights.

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

    model: Any = field(default=_DEFAULT_MODEL, kw_only=False)
    max_tokens: Count = 256

    _recipe = None  # Version 0.3 saved none.

    def fit(self, X: Any, y: object = None) -> Self:
        """Load the model, downloading it if it is not cached. Nothing is learned from X.

        Raises
        ------
        ModelError
            If the model cannot be found or read, or has layers that its ONNX file lacks.
        ImportError
            If the ``embeddings`` extra is not installed.
        """
        check_parameters(self)
        if not isinstance(self.model, str | Path):
            raise wrong_argument(self, "model", "the name of a model or a folder", TypeError)
        open_documents(X)  # raises unless X is text
        folder = _fetch_model_files(str(self.model), revision="", settings=SETTINGS)
        # The Hub's cache names each folder after its revision.
        self.revision_ = "" if Path(self.model).is_dir() else folder.name
        self._recipe = asdict(read_recipe(folder))
        self._n_features_out = self._load().width
        return self

    def transform(self, X: Any) -> Any:
        """Return the embedding of each text.

        Parameters
        ----------
        X : list, array, Series, single-column DataFrame, or Dask Bag, array or DataFrame

        Returns
        -------
        float32 array or DataFrame of shape (n_samples, n_features_out)
            The result is lazy if X is. A single-column DataFrame gives a DataFrame, and any other
            input gives an array.
        """
        check_is_fitted(self)
        return open_documents(X).transform(self)

    def _get_template(self, X: object) -> object:
        is_table = len(getattr(X, "shape", ())) == 2
        return X if is_table else None

    def _transform_in_memory(self, documents: Sequence[str | bytes]) -> Vectors:
        return self._load().embed(documents, n_cores())

    def _transform_table(self, documents: LazyInput) -> Any:
        empty = np.empty((0, self._n_features_out), np.float32)
        return encode_documents(documents, self._embed_partition, empty)

    def _load(self) -> EmbeddingModel:
        recipe = None if self._recipe is None else Recipe(**self._recipe)
        with _loading:  # The lock stops a worker's threads from each loading the model.
            return _load_once(str(self.model), self.revision_, int(self.max_tokens), recipe)

    def _embed_partition(self, part: pd.DataFrame) -> Vectors:
        return self._load().embed(read_documents(part.iloc[:, 0]))

    @property
    def _names_out(self) -> pd.Index[str]:
        names: pd.Index[str] = pd.Index(self.get_feature_names_out(), dtype=object)
        return names

    def _state(self) -> dict[str, Any]:
        return vars(self) | {"model": str(self.model)}


class EmbeddingModel:
    """A pretrained text model loaded in this process; ``width`` is its embedding dimension."""

    def __init__(self, folder: Path, max_tokens: int, recipe: Recipe) -> None:
        from onnxruntime import InferenceSession, SessionOptions
        from tokenizers import Tokenizer

        config, tokenizer_config = (read_settings(folder / name) for name in _CONFIGS)
        self._recipe = recipe
        self._padding = config.get("pad_token_id") or 0

        options = SessionOptions()
        options.intra_op_num_threads = 1
        options.inter_op_num_threads = 1
        path = next(folder / name for name in _MODELS if (folder / name).exists())
        self._session = InferenceSession(str(path), options, providers=["CPUExecutionProvider"])
        output_names = [output.name for output in self._session.get_outputs()]
        if recipe.further_layers and _POOLED_OUTPUT not in output_names:
            raise ModelError(
                f"the model in {folder} has layers besides its pooling, {recipe.further_layers}, "
                f"which {path.name} lacks: choose another model, or export all layers with "
                "`optimum-cli export onnx --library-name sentence_transformers`, which adds the "
                f"output {_POOLED_OUTPUT!r}"
            )

        limits = [
            tokenizer_config.get("model_max_length"),
            config.get("max_position_embeddings"),
            recipe.max_tokens,
            max_tokens,
        ]
        self._tokenizer = Tokenizer.from_file(str(folder / _TOKENIZER))
        self._tokenizer.no_padding()
        self._tokenizer.enable_truncation(int(min(limit for limit in limits if limit)))
        # Embed any text to learn the length of the vectors.
        self.width = self._run([self._tokenizer.encode("a").ids]).shape[1]

    def embed(self, texts: Sequence[str | bytes], n_threads: int = 1) -> Vectors:
        """Return one embedding per text; empty texts give zeros."""
        decoded = [
            text.decode("utf-8", "replace") if isinstance(text, bytes) else text for text in texts
        ]
        # Texts are tokenized one at a time, since batch tokenization would use all cores.
        tokens: list[list[int]] = [
            self._tokenizer.encode(self._recipe.prepare(text)).ids if text.strip() else []
            for text in decoded
        ]
        batches = _batch_by_length(tokens)
        vectors = np.zeros((len(texts), self.width), np.float32)
        with ThreadPoolExecutor(n_threads) as pool:
            results = pool.map(lambda batch: self._run([tokens[i] for i in batch]), batches)
            for batch, rows in zip(batches, results, strict=True):
                vectors[batch] = rows
        return vectors

    def _run(self, tokens: Sequence[Sequence[int]]) -> Vectors:
        """Embed a batch of texts, given their token ids."""
        n_tokens = np.array(list(map(len, tokens)))
        mask = np.arange(n_tokens.max()) < n_tokens[:, None]
        token_ids = np.full(mask.shape, self._padding, np.int64)
        token_ids[mask] = np.concatenate(tokens)
        offered = {
            "input_ids": token_ids,
            "attention_mask": mask.astype(np.int64),
            "token_type_ids": np.zeros_like(token_ids),
        }
        inputs = {needed.name: offered[needed.name] for needed in self._session.get_inputs()}
        if self._recipe.further_layers:
            (pooled,) = self._session.run([_POOLED_OUTPUT], inputs)
        else:
            outputs = self._session.run(None, inputs)
            token_vectors = next(output for output in outputs if output.ndim == 3)
            pooled = self._recipe.pool(token_vectors, mask)
        pooled = pooled[:, : self._recipe.max_width]
        norms = np.linalg.norm(pooled, axis=1, keepdims=True)
        return np.asarray(pooled / np.where(norms > 0, norms, 1), np.float32)


def _batch_by_length(tokens: Sequence[Sequence[int]]) -> list[NDArray[np.intp]]:
    """Return the indices of the texts in each batch, given each text's tokens."""
    lengths = np.array(list(map(len, tokens)), np.intp)
    # Sorting by length minimizes the padding within each batch. Empty texts are skipped.
    n_empty = np.count_nonzero(lengths == 0)
    order = np.argsort(lengths, kind="stable")[n_empty:]
    return list(iter_batches(order, _BATCH_SIZE))


_loading = freed_after_fork(Lock())


@lru_cache(maxsize=2)
def _load_once(model: str, revision: str, max_tokens: int, recipe: Recipe | None) -> EmbeddingModel:
    folder = _fetch_model_files(model, revision)
    if recipe is None:  # The later steps of a pipeline have learned from the vectors of 0.3.
        is_cls = read_settings(folder / POOLING).get("pooling_mode_cls_token")
        recipe = Recipe(pooling="cls" if is_cls else "mean")
    try:
        return EmbeddingModel(folder, max_tokens, recipe)
    except ModelError:
        raise
    except Exception as error:  # onnxruntime and tokenizers have no common exception class
        raise ModelError(
            f"the model in {folder} is damaged, or outputs no token vectors: {error!r}; choose "
            "one for sentence-transformers, and run `git lfs pull` if the folder is a git clone"
        ) from error


def _fetch_model_files(model: str, revision: str, settings: Sequence[str] = (POOLING,)) -> Path:
    """Return the folder with a model's files; ``model`` is a local folder or a name on the Hub."""
    try:
        import onnxruntime  # noqa: F401
        import tokenizers  # noqa: F401
        from huggingface_hub import snapshot_download
    except ImportError as error:
        raise ImportError(
            "TextEmbedder needs onnxruntime, tokenizers and huggingface_hub, also on the workers: "
            "pip install onnxruntime tokenizers huggingface_hub",
            name=error.name,
        ) from error
    folder = Path(model)
    if not folder.is_dir():
        settings = [*_CONFIGS, *(() if model == _DEFAULT_MODEL else settings)]
        wanted = [_TOKENIZER, *settings, *(f"{name}*" for name in _MODELS)]
        download = partial(
            snapshot_download, model, revision=revision or None, allow_patterns=wanted
        )
        try:
            with suppress(OSError):  # the model may not be cached yet
                folder = Path(download(local_files_only=True))
            if not _is_complete(folder):
                folder = Path(download())
            _fetch_missing_settings(model, folder, settings)
        except (OSError, ValueError) as error:
            raise ModelError(
                f"TextEmbedder(model={model!r}) is not a local folder, and could not be downloaded "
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


def _fetch_missing_settings(model: str, snapshot: Path, settings: Sequence[str]) -> None:
    """Download the settings that a model has and its cached copy lacks; only the hub can tell."""
    from huggingface_hub import hf_hub_download, model_info

    commit = snapshot.name
    for name in settings:
        # This is how the hub's cache remembers that a model has no such file.
        absence_marker = snapshot.parents[1] / ".no_exist" / commit / name
        if absence_marker.exists() or (snapshot / name).exists():
            continue
        try:
            files = model_info(model, revision=commit).siblings or []
        except Exception as error:  # The errors of its HTTP library are no OSErrors.
            raise OSError(f"the cache lacks {name} ({error})") from error
        if any(file.rfilename == name for file in files):
            hf_hub_download(model, name, revision=commit)
            continue
        with suppress(OSError):  # The cache may be read-only.
            absence_marker.parent.mkdir(parents=True, exist_ok=True)
            absence_marker.touch()


def _is_complete(folder: Path) -> bool:
    has_model = any((folder / name).exists() for name in _MODELS)
    return has_model and (folder / _TOKENIZER).exists()
