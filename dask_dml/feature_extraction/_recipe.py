"""What the settings of a sentence-transformers model ask for, before and after its network."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dask_dml.errors import ModelError

POOLING = "1_Pooling/config.json"
_MODULES = "modules.json"
_NETWORK = "sentence_bert_config.json"
_MODEL = "config_sentence_transformers.json"
SETTINGS = (POOLING, _MODULES, _NETWORK, _MODEL)

# Before sentence-transformers 5.4, each mode had a flag. Several are concatenated in this order.
_MODE_OF_FLAG = {
    "pooling_mode_cls_token": "cls",
    "pooling_mode_max_tokens": "max",
    "pooling_mode_mean_tokens": "mean",
    "pooling_mode_mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
    "pooling_mode_weightedmean_tokens": "weightedmean",
    "pooling_mode_lasttoken": "lasttoken",
}


def _average(vectors: NDArray[Any], weights: NDArray[Any]) -> NDArray[Any]:
    weights = weights.astype(np.float32)[:, :, None]
    return np.asarray((vectors * weights).sum(axis=1) / weights.sum(axis=1))


# Each takes vectors of shape (n_texts, n_tokens, width), and a mask that is False for the padding
# after each text.
_POOLERS: dict[str, Callable[[NDArray[Any], NDArray[np.bool_]], NDArray[Any]]] = {
    "cls": lambda x, mask: x[:, 0],
    "max": lambda x, mask: x.max(axis=1, where=mask[:, :, None], initial=-np.inf),
    "mean": _average,
    "mean_sqrt_len_tokens": lambda x, mask: _average(x, mask) * np.sqrt(mask.sum(axis=1))[:, None],
    "weightedmean": lambda x, mask: _average(x, mask * mask.cumsum(axis=1)),
    "lasttoken": lambda x, mask: x[np.arange(len(x)), mask.sum(axis=1) - 1],
}


@dataclass(frozen=True)
class Recipe:
    """How a text becomes a vector. Lists of names are separated by commas."""

    pooling: str = "mean"
    further_layers: str = ""  # those that only the model's ONNX file can apply, such as "Dense"
    prompt: str = ""
    is_lowercase: bool = False
    max_tokens: int | None = None
    max_width: int | None = None

    def prepare(self, text: str) -> str:
        """Return what the tokenizer gets for a text."""
        prompted = self.prompt + text
        return prompted.lower() if self.is_lowercase else prompted

    def pool(self, token_vectors: NDArray[Any], mask: NDArray[np.bool_]) -> NDArray[Any]:
        """Return one vector for each text."""
        return np.hstack([_POOLERS[mode](token_vectors, mask) for mode in self.pooling.split(",")])


def read_recipe(folder: Path) -> Recipe:
    """Read a model's settings, or raise ModelError if they cannot be followed."""
    modules = read_settings(folder / _MODULES)
    paths = {module["type"].rpartition(".")[2]: module["path"] for module in modules}
    pooling_file = folder / paths.get("Pooling", Path(POOLING).parent) / "config.json"
    pooling = read_settings(pooling_file)
    network = read_settings(folder / _NETWORK)
    model = read_settings(folder / _MODEL)
    # All vectors are normalized in the end.
    further_layers = [kind for kind in paths if kind not in ("Transformer", "Pooling", "Normalize")]
    modes = _list_modes(pooling, read_settings(folder / "config.json"))
    prompt = (model.get("prompts") or {}).get(model.get("default_prompt_name")) or ""

    problem = ""
    if "Pooling" in paths and not (pooling or further_layers):
        problem = f"its pooling is in {pooling_file}, which is missing. Copy that file too"
    elif not (_POOLERS.keys() >= set(modes) or further_layers):
        problem = f"its pooling is {modes}. Choose a model that has one of {', '.join(_POOLERS)}"
    elif prompt and not pooling.get("include_prompt", True):
        problem = "its pooling leaves out the tokens of its prompt. Choose another model"
    if problem:
        raise ModelError(f"TextEmbedder cannot use the model in {folder}: {problem}")
    return Recipe(
        pooling=",".join(modes),
        further_layers=", ".join(further_layers),
        prompt=prompt,
        is_lowercase=bool(network.get("do_lower_case")),
        max_tokens=network.get("max_seq_length"),
        max_width=model.get("truncate_dim"),
    )


def _list_modes(pooling: dict[str, Any], config: dict[str, Any]) -> list[str]:
    if not pooling:
        # In a model that generates text, only the last token has seen all others.
        architecture, *_ = config.get("architectures") or [""]
        is_causal = architecture.endswith("ForCausalLM") and config.get("is_causal", True)
        return ["lasttoken" if is_causal else "mean"]
    flagged = [mode for flag, mode in _MODE_OF_FLAG.items() if pooling.get(flag)]
    modes = pooling.get("pooling_mode") or flagged or "mean"
    return [modes] if isinstance(modes, str) else list(modes)


def read_settings(path: Path) -> Any:
    """Return the content of a JSON file, which is empty if the model has no such file."""
    try:
        return json.loads(path.read_text("utf-8")) if path.exists() else {}
    except ValueError as error:
        raise ModelError(f"{path} is damaged: {error}; download the model again") from error
