"""What leaves a site, who decides that, and what happens if a site fails or lies."""

import hashlib
import json
import random
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import numpy as np
import pytest
import scipy.stats
from sklearn.pipeline import make_pipeline
from support.clinics import ALIKE as PATIENTS
from support.clinics import SITES, open_clinics
from support.study import run_study

import dask_dml as dml
from dask_dml._call.runtime.study import get_site
from dask_dml._tools.study.exit import _PREFIX_BYTES, Exit, Topic
from dask_dml._tools.study.link import Link
from dask_dml._tools.study.masks import ShareFormat
from dask_dml._tools.study.policy import Policy
from dask_dml._tools.study.stores import _check_description
from dask_dml.decomposition import PCA
from dask_dml.ensemble import HistGradientBoostingClassifier
from dask_dml.errors import DataError, DataWarning, StudyError
from dask_dml.impute import SimpleImputer
from dask_dml.linear_model import LogisticRegression, Ridge
from dask_dml.metrics import evaluate
from dask_dml.model_selection import GridSearchCV, train_test_split
from dask_dml.preprocessing import StandardScaler

pytestmark = pytest.mark.filterwarnings("ignore:evaluate omits the AUC")


@pytest.fixture(scope="module")
def clinics(tmp_path_factory):
    folder = tmp_path_factory.mktemp("clinics")
    open_clinics(folder, table=PATIENTS)
    return folder


def get_party():
    return get_site().exit.party


def scale(ds):
    return StandardScaler().fit(ds).mean_


def analyze(ds):
    train, test = train_test_split(ds, stratify="ill", random_state=0)
    model = make_pipeline(SimpleImputer(), StandardScaler(), LogisticRegression())
    search = GridSearchCV(model, {"logisticregression__C": [0.1, 1.0]}, cv=2).fit(train)
    return evaluate(search, test)


def split_received(study, sender):
    """Return the JSON that the first site has got from another, and all other bodies."""
    texts = []
    shares = []
    for messages in study.received:
        if body := messages[sender][_PREFIX_BYTES:]:
            try:
                texts.append(json.loads(body))
            except ValueError:
                shares.append(body)
    return texts, shares


@pytest.mark.slow
def test_by_default_a_site_receives_only_the_documented_list_and_random_shares(clinics):
    study, again = (run_study(analyze, clinics, allow=[]) for _ in range(2))
    assert study.list_results() == again.list_results()
    assert "roc_auc" not in study.results["north"]

    (terms, description, *others), shares = split_received(study, "west")
    assert terms == {"allows": [], "min_rows": 10}
    assert description == {
        "columns": ["age", "dose", "visits", "diabetes"],
        "categorical": {"diabetes": ["early", "none", "severe"]},
        "dtype": "float64",
        "row_chunks": [160],
        "target": "ill",
        "target_dtype": "int64",
        "classes": [0, 1],
        "hides_classes": False,
        "is_weighted": False,
    }
    class_counts = [values for values in others if isinstance(values, list)]
    assert [sum(counts) for counts in class_counts] == [160, 120]
    ranges = [values for values in others if values not in class_counts]
    assert all(each.keys() == {"lowest", "highest"} for each in ranges)
    bounds = [float(text) for each in ranges for text in (*each["lowest"], *each["highest"])]
    fractions, _ = np.frexp(bounds)
    assert np.array_equal(fractions * 16, np.round(fractions * 16))

    assert len(set(shares)) == len(shares) > 50
    assert set(shares).isdisjoint(split_received(again, "west")[1])
    counts = np.bincount(np.frombuffer(b"".join(shares), np.uint8), minlength=256)
    assert scipy.stats.chisquare(counts).pvalue > 1e-6

    log = study.logs["west"]
    assert [line["value"] for line in log if "value" in line] == [terms, description, *others]
    masked = [line["n_bytes"] for line in log if line["sent"].startswith("masked")]
    assert masked == list(map(len, shares))


def test_one_site_can_refuse_the_auc_for_all(clinics):
    def main(ds):
        ages = ds.select(["age"])
        return evaluate(LogisticRegression().fit(ages), ages)

    with pytest.warns(DataWarning, match="omits the AUC.*histograms, which party 'south' does"):
        results = run_study(main, clinics, policies={"south": Policy()}).list_results()
    assert not any("roc_auc" in result for result in results)


@pytest.mark.parametrize(
    ("main", "options", "message"),
    [
        (lambda ds: scale(ds.party("west")), {"allow": []}, "without the rows of 'north', 'south'"),
        (scale, {"allow": [], "parties": SITES[:2]}, "study of two.*--allow per-party"),
        (lambda ds: ds[:805], {}, "only 5 rows of party 'west', whose --min-rows is 10"),
        (lambda ds: ds[np.repeat([0, 1, 2], 9)], {}, "only 3 rows of party 'north'"),
        (
            lambda ds: train_test_split(ds, test_size=0.1, random_state=0),
            {"policies": {"west": Policy(min_rows=30)}},
            "party 'west', whose --min-rows is 30",
        ),
    ],
)
def test_a_policy_refuses_at_all_sites_before_any_sum_leaves(clinics, main, options, message):
    study = run_study(main, clinics, **options)
    for party, error in study.results.items():
        with pytest.raises(dml.errors.IncompatibleError, match=message):
            raise error
        assert not any("sums" in line["sent"] for line in study.logs[party])


@pytest.mark.slow(quick_cases=1, ci_cases=1)
@pytest.mark.parametrize(
    ("column", "common", "rare"),
    [("diabetes", None, "secret"), ("ill", {0: "no", 1: "yes"}, "secret"), ("ill", None, 7)],
)
@pytest.mark.filterwarnings("ignore:.*coded in different ways")
def test_a_rare_name_leaves_only_with_permission(tmp_path, column, common, rare):
    def main(ds):
        return LogisticRegression().fit(ds.select(["age", "diabetes"]))

    table = PATIENTS.assign(**{column: PATIENTS[column].map(common or (lambda value: value))})
    table.loc[955:, column] = rare
    open_clinics(tmp_path, table=table)
    study = run_study(main, tmp_path, allow=[])
    *others, own = study.list_errors()
    assert f"{rare}: merge or drop" in own
    assert not any(str(rare) in error for error in others)
    texts, _ = split_received(study, "west")
    assert "secret" not in str(texts)
    assert all(text["classes"] is None for text in texts[1:2] if column == "ill")
    run_study(main, tmp_path, allow=["rare-categories", "per-party"]).list_results()


def test_a_few_blanks_are_a_rare_category(tmp_path):
    open_clinics(tmp_path, table=PATIENTS.assign(diabetes=PATIENTS["diabetes"][:-1]))
    errors = run_study(lambda ds: PCA(1).fit(ds.select(["diabetes"])), tmp_path, allow=[])
    assert "diabetes=missing" in errors.list_errors()[-1]


def test_the_categories_and_classes_of_dropped_rows_are_not_named(tmp_path):
    table = PATIENTS[["age", "diabetes"]].assign(ill=PATIENTS["ill"].map({0: "no", 1: "yes"}))
    table.loc[959] = [np.nan, "secret", "secret"]
    for site, rows in table.groupby(PATIENTS["site"]):
        dml.ingest(rows, tmp_path / site, "ill", categorical=["diabetes"], missing="drop")
    study = run_study(lambda ds: PCA(1).fit(ds).mean_, tmp_path, allow=[])
    assert study.list_results()[0][2] == pytest.approx((table["diabetes"][:-1] == "none").mean())
    assert "secret" not in str(study.logs)


@pytest.mark.slow(quick_cases=1, ci_cases=1)
@pytest.mark.parametrize("value", [1e200, np.inf, np.nan])
@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_a_bad_value_stops_all_sites_but_only_its_own_learns_why(tmp_path, value):
    X = np.random.default_rng(0).normal(size=(3, 20, 2))
    X[2, 5, 1] = value
    for site, rows in zip(SITES, X, strict=True):
        dml.write_dataset(tmp_path / site, rows, rows[:, 0])
    study = run_study(lambda ds: Ridge().fit(ds), tmp_path)
    assert isinstance(study.results["west"], DataError)
    for error in study.list_errors()[:2]:
        assert error.startswith("party 'west' has")
        assert error.endswith("only its own output says why")
    assert [line["sent"] for line in study.logs["west"]][-1] == "a notice of failure"


@pytest.mark.parametrize("method", ["fit", "score"])
def test_weights_of_zero_do_not_evade_the_policy(clinics, method):
    def main(ds):
        ages = ds.select(["age"])
        weights = (np.arange(ds.n_rows) < 803).astype(float)
        return getattr(Ridge().fit(ages), method)(ages, sample_weight=weights)

    *others, own = run_study(main, clinics).list_errors()
    assert "sets apart fewer than 10 rows of this site" in own
    assert all("'west' has failed or refused" in error for error in others)


def test_another_thread_sends_nothing(clinics):
    def main(ds):
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(copy_context().run, scale, ds).result()

    study = run_study(main, clinics)
    assert all("only in the thread that runs main" in error for error in study.list_errors())
    assert len(study.received) == 2  # the terms, and the descriptions


def test_an_exception_in_one_script_stops_all_without_its_text(clinics):
    def main(ds):
        if get_party() == "west":
            raise KeyError("patient 17")
        return scale(ds)

    study = run_study(main, clinics)
    for error in study.list_errors()[:2]:
        assert "'west' has stopped" in error
        assert "patient" not in error


@pytest.mark.parametrize(
    "call",
    [
        lambda ds, number: Ridge(alpha=1.0 + number).fit(ds.select(["age"])),
        lambda ds, number: LogisticRegression(class_weight={0: 1 + number}).fit(ds.select(["age"])),
        lambda ds, number: scale(ds[number:]),
    ],
    ids=["parameters", "dicts", "rows"],
)
def test_sites_that_make_different_calls_get_no_result(clinics, call):
    study = run_study(lambda ds: call(ds, SITES.index(get_party())), clinics)
    assert all("must make the same calls" in error for error in study.list_errors())


# -- a member that lies ---------------------------------------------------------------------------

ODD_VALUES = [None, True, -1, 0, 2**70, 0.5, float("nan"), "", "x", "nan", "1e999", [], [[]], {}]


def test_a_member_that_tells_sites_apart_is_noticed_and_gets_no_further_sums(clinics, monkeypatch):
    send = Link._send
    exchange = Link.exchange
    seen_by_west = {}
    third_exchange = 3  # the first after the terms and the descriptions

    def send_two_faced(self, peer, kind, number, offset=0, message=b""):
        if (self.party, peer.name, number) == ("west", "north", third_exchange) and message:
            message = bytearray(message)
            message[_PREFIX_BYTES] ^= 1
        send(self, peer, kind, number, offset, bytes(message))

    def record(self, message, max_bytes):
        messages = exchange(self, message, max_bytes)
        if self.party == "west":
            seen_by_west.update(messages)
        return messages

    values = [np.ones(2)]

    def main(ds):
        site_exit = get_site().exit
        topic = Topic("a sum", dict.fromkeys(SITES, 100))
        return [site_exit.add(topic, values) for _ in range(2)]

    monkeypatch.setattr(Link, "_send", send_two_faced)
    monkeypatch.setattr(Link, "exchange", record)
    study = run_study(main, clinics)
    assert all("has not sent the same to all" in error for error in study.list_errors())

    # The member knows the masks that it shares with each site, but not those between the two.
    assert ShareFormat(values).add(each[_PREFIX_BYTES:] for each in seen_by_west.values()) is None


def add_many(ds):
    site_exit = get_site().exit
    values = np.arange(-20_000, 20_000, dtype=np.int32) * (1 + SITES.index(get_party()))
    totals = [site_exit.add(Topic("a sum", dict.fromkeys(SITES, 100)), [values]) for _ in range(2)]
    return totals[-1][0], site_exit.summarize()["n_bytes"] / (2 * values.nbytes)


def test_each_site_adds_one_slice_of_a_large_sum(clinics):
    for total, traffic in run_study(add_many, clinics).list_results():
        np.testing.assert_array_equal(total, 6 * np.arange(-20_000, 20_000))
        assert traffic < 2  # Whole shares for two others would be 2.5.


def test_a_member_that_returns_different_totals_is_noticed(clinics, monkeypatch):
    send = Link._send
    first_totals = 4  # the exchange after the terms, the descriptions and the slices

    def send_two_faced(self, peer, kind, number, offset=0, message=b""):
        if (self.party, peer.name, number) == ("west", "north", first_totals) and message:
            message = bytearray(message)
            message[_PREFIX_BYTES + 100] ^= 1
        send(self, peer, kind, number, offset, bytes(message))

    monkeypatch.setattr(Link, "_send", send_two_faced)
    errors = run_study(add_many, clinics).list_errors()
    assert any("has not sent the same to all" in error for error in errors)


def mutate(value, rng):
    """Replace, repeat or remove one part of a JSON value."""
    if not (isinstance(value, dict | list) and value and rng.random() < 0.8):
        return rng.choice(ODD_VALUES)
    copied = value.copy()
    key = rng.choice(list(value) if isinstance(value, dict) else range(len(value)))
    if rng.random() < 0.8:
        copied[key] = mutate(value[key], rng)
    elif isinstance(value, list) and rng.random() < 0.5:
        copied.append(value[key])
    else:
        del copied[key]
    return copied


@pytest.mark.slow(ci_cases=2)
@pytest.mark.parametrize("seed", range(20))
def test_a_malformed_message_names_its_sender(clinics, seed):
    rng = random.Random(seed)
    countdown = iter(range(seed % 10, -1000, -1))

    def alter(message):
        if len(message) == _PREFIX_BYTES or next(countdown):  # It has nothing to say, or waits.
            return message
        step, body = message[:_PREFIX_BYTES], message[_PREFIX_BYTES:]
        return step + rng.choice([body[:-1], body + b"0" * 9, b"[" * 10**5, b"{}", b"\xff"])

    study = run_study(analyze, clinics, alter=alter)
    for party in ("north", "south"):
        assert isinstance(study.results[party], StudyError)
        assert "'west'" in str(study.results[party])


@pytest.mark.slow(quick_cases=1)
@pytest.mark.parametrize("n_messages", [30, 10_000])
@pytest.mark.filterwarnings("ignore::dask_dml.errors.DataWarning")
def test_a_fuzzed_description_is_rejected_or_is_joined_by_the_usual_rules(clinics, n_messages):
    study = run_study(lambda ds: None, clinics)
    (_, description), _ = split_received(study, "south")
    rng = random.Random(0)
    outcomes = Counter()
    accepted = {}
    for _ in range(n_messages):
        text = json.dumps(mutate(description, rng))
        try:
            _check_description(json.loads(text))
        except (ArithmeticError, LookupError, TypeError, ValueError):
            outcomes["rejected"] += 1
        else:
            accepted[text] = None
    assert outcomes["rejected"] > n_messages / 2

    for text in accepted:

        def alter(message, text=text):
            is_description = b"row_chunks" in message
            return message[:_PREFIX_BYTES] + text.encode() if is_description else message

        results = run_study(repr, clinics, alter=alter).results
        for result in (results["north"], results["south"]):
            assert isinstance(result, str) or "'west'" in str(result), text


@pytest.mark.exhaustive
@pytest.mark.parametrize("seed", range(60))
@pytest.mark.filterwarnings("ignore")
def test_a_false_total_ends_in_a_result_or_an_error(clinics, monkeypatch, seed):
    """A member can choose any total, since it can wait for the others' shares."""
    add = Exit.add

    def add_falsely(self, topic, arrays, form=""):
        totals = add(self, topic, arrays, form)
        key = hashlib.sha256(f"{seed} {self._link.n_exchanges}".encode()).digest()
        rng = np.random.default_rng(list(key))
        total = totals[rng.integers(len(totals))]
        if total.size and rng.random() < 0.05:
            largest = np.iinfo(total.dtype).max if total.dtype.kind == "i" else 1e30
            positions = rng.integers(total.size, size=3)
            total.flat[positions] = rng.choice([0, 1, -1, 500, largest, -largest], 3)
        return ShareFormat(totals).add([ShareFormat(totals).mask(totals, [], [])])

    def main(ds):
        trees = HistGradientBoostingClassifier(max_iter=2, categorical_features=["visits"])
        linear = make_pipeline(SimpleImputer(), LogisticRegression())
        return evaluate((trees if seed % 3 else linear).fit(ds), ds)

    monkeypatch.setattr(Exit, "add", add_falsely)
    for result in run_study(main, clinics).results.values():
        assert isinstance(result, dict | ValueError | dml.errors.DaskDMLError)


@pytest.mark.slow
def test_sites_that_code_the_target_differently_stop_before_any_sum(tmp_path):
    table = PATIENTS.assign(ill=PATIENTS["ill"] + (PATIENTS["site"] == "west"))
    with pytest.raises(dml.errors.DataError, match="coded in different ways"):
        open_clinics(tmp_path, table=table)
    study = run_study(lambda ds: LogisticRegression().fit(ds), tmp_path, allow=[])
    assert any("'west' has 1, 2" in error for error in study.list_errors())
    assert not any("sums" in line["sent"] for log in study.logs.values() for line in log)
