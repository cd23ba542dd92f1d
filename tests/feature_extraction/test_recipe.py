"""`TextEmbedder` follows a model's settings for sentence-transformers, or refuses the model."""

from __future__ import annotations

import json

import numpy as np
import pytest
from onnx import TensorProto, helper, numpy_helper, save
from tokenizers import Tokenizer, models, pre_tokenizers

import dask_dml as dml
from dask_dml.errors import ModelError
from dask_dml.feature_extraction.text import TextEmbedder

POOLING = "1_Pooling/config.json"
GENERAL = "config_sentence_transformers.json"
PROMPT = {"prompts": {"query": "hot "}, "default_prompt_name": "query"}


def list_modules(**paths):
    return [
        {"path": path, "type": f"sentence_transformers.models.{k}"} for k, path in paths.items()
    ]


def write_model(folder, settings, has_all_layers=False):
    """Write a model in which each word has an axis of its own. Padding gets the first."""
    nodes = [helper.make_node("Gather", ["table", "input_ids"], ["token_embeddings"])]
    shapes = {"token_embeddings": ["texts", "tokens", 3]}
    if has_all_layers:
        pool = helper.make_node("ReduceMax", ["token_embeddings"], ["max"], axes=[1], keepdims=0)
        nodes += [pool, helper.make_node("Neg", ["max"], ["sentence_embedding"])]
        shapes["sentence_embedding"] = ["texts", 3]
    graph = helper.make_graph(
        nodes,
        "words",
        [helper.make_tensor_value_info("input_ids", TensorProto.INT64, ["texts", "tokens"])],
        [helper.make_tensor_value_info(name, TensorProto.FLOAT, shapes[name]) for name in shapes],
        [numpy_helper.from_array(np.eye(3, dtype=np.float32), "table")],
    )
    folder.mkdir(exist_ok=True)
    opsets = [helper.make_opsetid("", 17)]
    save(helper.make_model(graph, ir_version=10, opset_imports=opsets), folder / "model.onnx")
    tokenizer = Tokenizer(models.WordLevel({"hot": 0, "cold": 1, "soup": 2}, unk_token="hot"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))
    for name, content in settings.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(json.dumps(content))
    return folder


def assert_direction(embedder, text, expected):
    vector, _ = embedder.transform([text, "soup " * 9])  # The second text pads the first.
    np.testing.assert_allclose(vector, expected / np.linalg.norm(expected), atol=1e-6)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, [0, 1, 2]),
        ({POOLING: {"pooling_mode": "cls"}}, [0, 1, 0]),
        ({POOLING: {"pooling_mode": "max"}}, [0, 1, 1]),
        ({POOLING: {"pooling_mode": "weightedmean"}}, [0, 1, 5]),
        ({POOLING: {"pooling_mode_lasttoken": True, "pooling_mode_cls_token": False}}, [0, 0, 1]),
        ({POOLING: {"pooling_mode": ["mean", "cls"]}}, [0, 1, 2, 0, 3, 0]),
        (
            {POOLING: {"pooling_mode_mean_sqrt_len_tokens": True, "pooling_mode_cls_token": True}},
            [0, 3**0.5, 0, 0, 1, 2],
        ),
        (
            {
                "modules.json": list_modules(Transformer="", Pooling="pool", Normalize="norm"),
                "pool/config.json": {"pooling_mode": "cls"},
            },
            [0, 1, 0],
        ),
        ({"config.json": {"architectures": ["LlamaForCausalLM"]}}, [0, 0, 1]),
        ({GENERAL: PROMPT}, [1, 1, 2]),
        ({GENERAL: PROMPT | {"default_prompt_name": None, "truncate_dim": 2}}, [0, 1]),
        ({"sentence_bert_config.json": {"max_seq_length": 2}}, [0, 1, 1]),
    ],
)
def test_the_settings_decide_the_vector(tmp_path, settings, expected):
    embedder = TextEmbedder(write_model(tmp_path, settings)).fit(["soup"])
    assert_direction(embedder, "cold soup soup", expected)


def test_a_saved_embedder_keeps_its_settings(tmp_path):
    settings = {
        POOLING: {"pooling_mode": "cls"},
        "sentence_bert_config.json": {"do_lower_case": True},
    }
    embedder = TextEmbedder(write_model(tmp_path / "model", settings)).fit(["soup"])
    dml.save(embedder, tmp_path / "new.zip")
    assert_direction(dml.load_model(tmp_path / "new.zip"), "COLD soup", [0, 1, 0])
    del embedder._recipe  # as in version 0.3
    dml.save(embedder, tmp_path / "old.zip")
    assert_direction(dml.load_model(tmp_path / "old.zip"), "COLD soup", [1, 0, 1])


def test_a_dense_layer_must_be_in_the_graph(tmp_path):
    settings = {"modules.json": list_modules(Transformer="", Pooling="1_Pooling", Dense="2_Dense")}
    with pytest.raises(
        ModelError, match=r"pooling, Dense, .* adds the output 'sentence_embedding'"
    ):
        TextEmbedder(write_model(tmp_path, settings)).fit(["soup"])
    embedder = TextEmbedder(write_model(tmp_path, settings, has_all_layers=True)).fit(["soup"])
    np.testing.assert_array_equal(embedder.transform(["cold"]), [[0, -1, 0]])


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({POOLING: {"pooling_mode": "median"}}, "its pooling is .'median'"),
        ({POOLING: {"include_prompt": False}, GENERAL: PROMPT}, "tokens of its prompt"),
        ({"modules.json": list_modules(Transformer="", Pooling="1_Pooling")}, "Copy that file"),
    ],
)
def test_a_pooling_that_cannot_be_followed_is_refused(tmp_path, settings, message):
    with pytest.raises(ModelError, match=message):
        TextEmbedder(write_model(tmp_path, settings)).fit(["soup"])
    write_model(tmp_path, {POOLING: {"pooling_mode": "lasttoken"}, GENERAL: {}})
    assert_direction(TextEmbedder(tmp_path).fit(["soup"]), "cold soup", [0, 0, 1])
