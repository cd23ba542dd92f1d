"""The commands of a study: keys, rosters and rehearsals."""

import json
import re
import stat
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from support.clinics import ALIKE, SITES, open_clinics
from support.commands import assert_one_line, call, call_json
from support.study import make_broker

import dask_dml as dml
from dask_dml.linear_model import LogisticRegression

SCRIPT = """
from __future__ import annotations
from dataclasses import dataclass
import dask_dml as dml
from dask_dml.linear_model import LogisticRegression
from dask_dml.preprocessing import RobustScaler

@dataclass
class Files:
    model: str = "model.zarr"

def main(ds):
    dml.save(LogisticRegression().fit(ds.select(["age", "diabetes"])), Files().model)
    print("rows:", ds.n_rows)
"""
REHEARSE = ["study", "rehearse", "analysis.py", *(f"{site}={site}" for site in SITES), "--out=o"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "analysis.py").write_text(SCRIPT)
    return tmp_path


def write_roster(folder, broker="nats://127.0.0.1:1"):
    keys = [f'{site} = "{call_json("study", "keygen", site)["public_key"]}"' for site in SITES]
    (folder / "study.toml").write_text("\n".join([f'broker = "{broker}"', "[parties]", *keys]))


def list_arguments(party, script="analysis.py", key=None):
    own = ["--party", party, "--key", f"{key or party}.key", "--store", party]
    return ["study", "run", script, "--roster", "study.toml", "--out", f"out-{party}", *own]


def test_a_key_is_private_and_is_never_overwritten(folder):
    public_key = call("study", "keygen", "north").stdout.strip()
    key = folder / "north.key"
    assert len(bytes.fromhex(public_key)) == 32
    assert public_key not in key.read_text()
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    assert "north.key exists" in call("study", "keygen", "north", status=1).stderr
    assert "cannot name a party" in call("study", "keygen", "../south", status=1).stderr


def test_a_wrong_or_exposed_key_is_refused_before_connecting(folder):
    write_roster(folder)
    assert (
        "not the key of party 'north'"
        in call(*list_arguments("north", key="west"), status=1).stderr
    )
    assert "not in the roster" in call(*list_arguments("east", key="west"), status=1).stderr
    (folder / "north.key").chmod(0o644)
    assert "chmod 600" in call(*list_arguments("north"), status=1).stderr


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("[parties]", "[parties", "not valid TOML"),
        ("broker", "server", "give it broker"),
        ('west = "', 'west = "00', "key of 'west'"),
    ],
)
def test_a_bad_roster_is_explained(folder, old, new, message):
    write_roster(folder)
    roster = folder / "study.toml"
    roster.write_text(roster.read_text().replace(old, new))
    error = call(*list_arguments("north"), status=1).stderr
    assert_one_line(error)
    assert message in error


@pytest.mark.slow
def test_a_rehearsal_gives_each_site_the_model_and_a_log(folder):
    make_broker()
    clinics = open_clinics(folder, table=ALIKE)
    expected = LogisticRegression().fit(clinics.select(["age", "diabetes"]))
    result = call(*REHEARSE)
    assert result.stdout == "[north, south, west]\nrows: 960\nanalysis.py needs no --allow\n"
    for site in SITES:
        model = dml.load_model(folder / "o" / site / "model.zarr")
        np.testing.assert_allclose(model.coef_, expected.coef_, atol=1e-8)
        lines = (folder / "o" / site / "study-log.jsonl").read_text().splitlines()
        *sent, summary = map(json.loads, lines)
        assert sum(summary["sent"].values()) == len(sent)
        assert f"{site} sent terms (1)" in result.stderr


@pytest.mark.exhaustive
def test_a_rehearsal_finds_all_flags_that_a_script_needs(folder):
    make_broker()
    open_clinics(folder, table=ALIKE)
    lines = ["RobustScaler().fit(ds)", "RobustScaler().fit(ds.party('west'))"]
    (folder / "analysis.py").write_text(SCRIPT + "".join(f"    {line}\n" for line in lines))
    result = call(*REHEARSE, status=1)
    assert f"analysis.py, line 15: {lines[0]}" in result.stderr
    assert result.stderr.endswith("analysis.py needs --allow histograms --allow per-party\n")


@pytest.mark.exhaustive
def test_the_guide_leads_from_csv_files_to_a_prediction(folder):
    make_broker()
    guide = (Path(__file__).parents[3] / "docs/distributed/studies.md").read_text("utf-8")
    rehearsal = guide.partition("## Run it for real")[0]
    tables, script, prediction = re.findall(r"```py(?:thon)?\n(.*?)```", rehearsal, re.DOTALL)
    exec(tables, {})
    (folder / "analysis.py").write_text(script)
    for command in re.findall(r"^\$ dask dml (.*)", rehearsal, re.MULTILINE):
        result = call(*command.split())
    assert "omits the AUC" in result.stderr
    assert eval(prediction, {"dml": dml}).shape == (1, 2)


@pytest.mark.exhaustive
def test_no_site_starts_if_one_has_another_script(folder, request):
    broker = make_broker()
    broker.start()
    request.addfinalizer(broker.stop)
    write_roster(folder, broker.url)
    (folder / "other.py").write_text(SCRIPT + "\n")
    scripts = dict.fromkeys(SITES, "analysis.py") | {"west": "other.py"}
    processes = [
        subprocess.Popen(
            [sys.executable, "-m", "dask", "dml", *list_arguments(site, script)],
            stderr=subprocess.PIPE,
            text=True,
        )
        for site, script in scripts.items()
    ]
    errors = [process.communicate()[1] for process in processes]
    assert [process.returncode for process in processes] == [1] * 3
    assert all("party 'west' has another script" in error for error in errors[:2])
    assert all("sent terms (1): " in error for error in errors)
