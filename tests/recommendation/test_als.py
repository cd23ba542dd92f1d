"""ALS solves its least-squares problems, ranks as a full sort does, and ignores partitioning."""

from __future__ import annotations

import copy
from uuid import UUID

import dask.dataframe as dd
import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import ndcg_score
from sklearn.metrics.pairwise import cosine_similarity
from support.custom import make_interactions

import dask_dml as dml
from dask_dml.errors import DataError, IncompatibleError, StoreFormatError
from dask_dml.model_selection import cross_val_score
from dask_dml.recommendation import ALS, ranking_metrics

TABLE = make_interactions()


@pytest.fixture(scope="module", params=[True, False], ids=["implicit", "ratings"])
def model(request):
    return ALS(value="value", implicit=request.param, n_factors=3, max_iter=8).fit(TABLE)


one_model = pytest.mark.parametrize("model", [True], ids=["implicit"], indirect=True)


@pytest.fixture
def small_parts(monkeypatch):
    monkeypatch.setattr("dask_dml.recommendation._als._CHUNK_ENTRIES", 2_100)
    monkeypatch.setattr("dask_dml.recommendation._als._PARTITION_SCORES", 4_000)
    monkeypatch.setattr("dask_dml.recommendation._ranking._TILE_ITEMS", 37)
    monkeypatch.setattr("dask_dml.recommendation._ranking._TILE_USERS", 16)


def score_all(model):
    pairs = pd.MultiIndex.from_product([model.user_ids_, model.item_ids_], names=["user", "item"])
    pairs = pairs.to_frame(index=False)
    return pairs.assign(score=model.predict(pairs))


def test_the_objective_is_the_documented_one_and_the_users_minimize_it(model):
    values = TABLE.pivot_table("value", "user", "item", "sum" if model.implicit else "mean")
    is_seen = values.notna().to_numpy()
    values = values.fillna(0.0).to_numpy()
    items = model.item_factors_
    penalties = np.full(3, model.regularization_)
    if model.implicit:
        weights = np.where(is_seen, 5.0 * values, 1.0)
        targets = is_seen * 1.0
    else:
        assert model.mean_ == pytest.approx(values[is_seen].mean())
        weights = is_seen * 1.0
        targets = values - model.mean_ - model.item_biases_
        items = np.column_stack([items, np.ones(len(items))])
        penalties = np.append(penalties, 5.0)
    lowest = (
        model.regularization_ * (model.item_factors_**2).sum() + 5 * (model.item_biases_**2).sum()
    )
    for weight, target in zip(weights, targets, strict=True):
        x = np.linalg.solve(
            items.T * weight @ items + np.diag(penalties), items.T @ (weight * target)
        )
        lowest += weight @ (items @ x - target) ** 2 + penalties @ x**2
    objectives = model.history_["objective"]
    assert objectives.iloc[-1] == pytest.approx(lowest, rel=2e-3)
    assert (objectives.diff().dropna() < 2e-3 * lowest).all()


@pytest.mark.slow
def test_the_model_depends_on_neither_order_nor_partitions(model, small_parts, tmp_path):
    shuffled = TABLE.sample(frac=1.0, random_state=0).astype({"user": "category"})
    dd.from_pandas(shuffled.reset_index(drop=True), npartitions=4).to_parquet(tmp_path)
    other = ALS(**model.get_params()).fit(dd.read_parquet(tmp_path))
    for name in ("user_ids_", "user_factors_", "item_factors_", "item_biases_", "mean_"):
        np.testing.assert_array_equal(getattr(other, name), getattr(model, name))


def test_recommendations_are_the_best_unseen_items(model, small_parts):
    lazy = model.recommend(k=5, exclude=dd.from_pandas(TABLE, npartitions=3))
    scores = score_all(model).merge(TABLE, how="left_anti", on=["user", "item"])
    expected = (
        scores.sort_values(["user", "score"], ascending=[True, False]).groupby("user").head(5)
    )
    found = lazy.compute()
    assert lazy.npartitions > 1
    assert found.dtypes.equals(lazy.dtypes)
    assert (
        found[["user", "item"]].to_numpy().tolist()
        == expected[["user", "item"]].to_numpy().tolist()
    )
    assert found["rank"].tolist() == [1, 2, 3, 4, 5] * len(model.user_ids_)
    np.testing.assert_allclose(found["score"], expected["score"], atol=1e-5)
    assert (found["item"] % 3 == found["user"].str[1:].astype(int) % 3).mean() > 0.9


def test_folding_in_a_known_user_gives_the_same_recommendations(model, small_parts):
    expected = model.recommend(k=3, exclude=TABLE).compute().reset_index(drop=True)
    lazy = model.recommend_new(dd.from_pandas(TABLE, npartitions=2), k=3).compute()
    for found in (model.recommend_new(TABLE, k=3), lazy.reset_index(drop=True)):
        np.testing.assert_allclose(found["score"], expected["score"], atol=0.02)
        assert found["user"].equals(expected["user"])


def test_unknown_ids_and_a_large_k_get_sensible_answers(model):
    best = model.recommend(k=1_000, users=["stranger"]).compute()
    assert sorted(best["item"]) == model.item_ids_.tolist()
    np.testing.assert_allclose(model.predict(best), best["score"], atol=1e-5)
    unseen = pd.DataFrame({"user": ["stranger"], "item": [-1], "value": [1.0]})
    assert model.recommend_new(unseen, k=3)["item"].tolist() == best["item"][:3].tolist()
    assert model.predict(unseen) == pytest.approx(model.mean_ + model.user_biases_.mean())
    assert len(model.recommend(users=[]).compute()) == 0
    with pytest.raises(DataError, match="astype"):
        model.predict(TABLE.astype({"item": str}))


@pytest.mark.parametrize(
    "recommend",
    [
        lambda model, **options: model.recommend(exclude=TABLE, **options).compute(),
        lambda model, **options: model.recommend(users=["stranger", "u007"], **options).compute(),
        lambda model, **options: model.recommend_new(TABLE, **options),
        lambda model, **options: model.recommend_new(dd.from_pandas(TABLE, 2), **options).compute(),
    ],
    ids=["unseen", "unknown user", "new", "new and lazy"],
)
def test_restricting_the_items_equals_filtering_the_full_ranking(model, small_parts, recommend):
    full = recommend(model, k=1_000)
    for stock in (range(89, 0, -2), [50, 4]):  # many, and fewer than k
        expected = full[full["item"].isin(stock)].groupby("user").head(5)
        expected["rank"] = expected.groupby("user").cumcount() + 1
        found = recommend(model, k=5, items=stock)
        pd.testing.assert_frame_equal(
            found.reset_index(drop=True), expected.reset_index(drop=True), atol=1e-5
        )


@pytest.mark.parametrize(
    "wrap",
    [
        list,
        set,
        np.array,
        pd.Series,
        pd.Index,
        pd.Categorical,
        pytest.param(lambda ids: [*ids, None], id="missing"),
        pytest.param(lambda ids: dd.from_pandas(pd.Series(ids), 2), id="lazy"),
    ],
)
@one_model
def test_repeated_and_unknown_items_of_any_collection_are_skipped(model, wrap):
    users = dd.from_pandas(pd.Series(["u007"]), 1)
    found = model.recommend(users=users, items=wrap([8, 3, 1_000, 8])).compute()
    assert sorted(found["item"]) == [3, 8]


@pytest.mark.parametrize(
    ("items", "error", "match"),
    [
        (["3", "8"], DataError, "'items' are str.*astype"),
        ([3, "8", 1_000], DataError, "'items' are str.*astype"),
        ([1_000], DataError, r"items has no id that the model knows: found \[1000\]"),
        ([True, False], DataError, "items has no id"),
        ([], DataError, "items has no id"),
        (3, TypeError, "items must be a list"),
        (TABLE, TypeError, "items must be a list"),
    ],
    ids=["text", "mixed", "unknown", "mask", "empty", "scalar", "table"],
)
@one_model
def test_unusable_items_are_refused_before_anything_is_computed(model, items, error, match):
    with pytest.raises(error, match=match):
        model.recommend(items=items)
    with pytest.raises(error, match=match):
        model.recommend_new(dd.from_pandas(TABLE, 2), items=items)


def test_lazy_predictions_are_aligned(model):
    frame = dd.from_pandas(TABLE, npartitions=3)
    kept = frame[frame["item"] > 40]
    found = kept.assign(score=model.predict(kept)).compute()
    np.testing.assert_array_equal(found["score"], model.predict(TABLE[TABLE["item"] > 40]))


def test_similar_items_are_the_nearest_others(model):
    similar = model.similar_items([4, 0], k=3)
    assert similar["item"].tolist() == [4, 4, 4, 0, 0, 0]
    cosines = cosine_similarity(model.item_factors_[[4, 0]], model.item_factors_)
    np.testing.assert_allclose(similar["score"], np.sort(cosines)[:, -2:-5:-1].ravel(), atol=1e-6)
    assert (similar["similar_item"] != similar["item"]).all()
    with pytest.raises(DataError, match=r"\[-1\] are unknown"):
        model.similar_items([-1])
    with pytest.raises(IncompatibleError, match="'similar_item' of its own"):
        copy.copy(model).set_params(item="similar_item").similar_items([4])


@pytest.mark.parametrize(
    "ids",
    [
        pd.date_range("2026-01-01", periods=3),
        pd.Series([2**63 + 1, 2**63 + 2, 5], dtype="uint64"),
        pd.Series([7, 8, 9], dtype="Int64"),
        pd.Series([("a", 1), "b", 3]),
        pd.Series([UUID(int=number) for number in (7, 8, 9)]),
        pd.Series(pd.date_range("2026-01-01", periods=3).date),
    ],
    ids=lambda ids: str(ids.dtype),
)
@pytest.mark.slow(quick_cases=1)
def test_ids_of_any_type_survive_saving(ids, tmp_path):
    table = pd.DataFrame({"user": ids.array[[0, 0, 1, 2]], "item": ids.array[[0, 1, 0, 2]]})
    ALS(n_factors=2).fit(table).save(tmp_path / "model")
    best = dml.load_model(tmp_path / "model").recommend(1, [ids[1]], exclude=table).compute()
    assert best[["user", "item"]].to_numpy(object).tolist() == [[ids[1], ids[1]]]


def test_a_model_whose_factors_do_not_match_its_ids_is_not_loaded(tmp_path):
    model = ALS(max_iter=1).fit(TABLE)
    model.item_factors_ = model.item_factors_[:5]
    model.save(tmp_path / "model")
    with pytest.raises(StoreFormatError, match="factors"):
        dml.load_model(tmp_path / "model")


@pytest.mark.slow
def test_an_interrupted_fit_resumes_to_an_identical_model(model, tmp_path):
    def interrupt(event):
        if getattr(event, "round", -1) == 3:
            raise KeyboardInterrupt

    other = ALS(**model.get_params() | {"checkpoint": tmp_path / "kept"})
    with pytest.raises(KeyboardInterrupt):
        other.set_params(callbacks=[interrupt]).fit(TABLE)
    assert "checkpoint-resumed" in set(other.set_params(callbacks=()).fit(TABLE).faults_["kind"])
    np.testing.assert_array_equal(other.item_factors_, model.item_factors_)


@pytest.mark.parametrize(
    ("table", "match"),
    [
        (TABLE.assign(user=TABLE["user"].mask(TABLE.index == 7)), "'user' is missing in 1 of"),
        (TABLE.assign(value=-1.0), "implicit=False"),
        (TABLE.assign(value=0), "0 in every row"),
        (TABLE.assign(value=np.inf), "infinite"),
        (TABLE.assign(value="many"), "convert it to numbers"),
        (TABLE.drop(columns="item"), "no column 'item'"),
        (TABLE[:0], "no rows"),
        (np.ones((3, 3)), "pass a DataFrame"),
    ],
    ids=range(8),
)
def test_bad_tables_are_refused_with_the_remedy(table, match):
    with pytest.raises(DataError, match=match):
        ALS(value="value").fit(table)


def test_ratings_need_a_column():
    with pytest.raises(IncompatibleError, match="value="):
        ALS(implicit=False).fit(TABLE)


@pytest.mark.parametrize("wrap", [pd.DataFrame, lambda table: dd.from_pandas(table, npartitions=2)])
def test_ranking_metrics_agree_with_their_definitions(wrap):
    best = pd.DataFrame({"u": np.repeat([1, 2, 9], 3), "i": [*"abcabcabc"], "rank": [1, 2, 3] * 3})
    test = pd.DataFrame({"u": [1, 1, 2, 2, 2, 2, 3], "i": [*"bbacdea"]})
    relevance = [[0, 1, 0, 0, 0], [1, 0, 1, 1, 1]]
    with pytest.warns(UserWarning, match="no rows for 1 of the 3 users in test"):
        metrics = ranking_metrics(wrap(best), test, "u", "i")
    assert metrics == pytest.approx(
        {
            "recall": (1 + 2 / 3) / 3,
            "precision": (1 / 3 + 2 / 3) / 3,
            "ndcg": ndcg_score(relevance, [[5, 4, 3, 2, 1]] * 2, k=3) * 2 / 3,
        }
    )
    with pytest.warns(UserWarning, match="1 of the 3 users"):
        assert ranking_metrics(best, wrap(test), "u", "i", k=1)["recall"] == pytest.approx(1 / 3)
    with pytest.warns(UserWarning, match="3 of the 3 users"):
        assert ranking_metrics(wrap(best[:0]), test, "u", "i")["ndcg"] == 0.0


@pytest.mark.parametrize("wrap", [pd.DataFrame, lambda table: dd.from_pandas(table, npartitions=2)])
def test_ranking_metrics_do_not_warn_of_users_who_only_have_no_hits(wrap):
    best = pd.DataFrame({"user": [1, 2, 9], "item": "a", "rank": 1})
    test = pd.DataFrame({"user": [1, 2], "item": ["a", "b"]})
    assert ranking_metrics(wrap(best), test)["recall"] == 0.5


@pytest.mark.slow
def test_ratings_are_cross_validated_and_reported(tmp_path):
    frame = dd.from_pandas(TABLE, 2)
    model = ALS(value="value", implicit=False, n_factors=3, max_iter=3)
    scores = cross_val_score(model, frame, frame["value"], scoring="r2", cv=2, error_score="raise")
    assert scores.min() > 0.5
    model.fit(TABLE).report(tmp_path / "report.html")
    assert "ALS" in (tmp_path / "report.html").read_text("utf-8")
