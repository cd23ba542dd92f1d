"""Addresses of dask-gateway. The tests in tests/deployments connect to a real one."""

from __future__ import annotations

import sys

import dask
import pytest
from support.commands import call

from dask_dml._tools.cli.gateway import choose_api_url
from dask_dml.errors import ClusterError


def test_without_the_package_the_error_says_how_to_install_it(monkeypatch):
    monkeypatch.setitem(sys.modules, "dask_gateway", None)
    result = call("doctor", "--scheduler", "gateway://127.0.0.1:9/team.1f", status=1)
    assert "pip install '.[gateway]' in your clone" in result.stderr


@pytest.mark.parametrize("address", ["gateway://127.0.0.1:9", "gateway://127.0.0.1/1f"])
def test_an_address_needs_a_port_and_a_name(address):
    assert "gateway://HOST:PORT/NAME" in call("doctor", "--scheduler", address, status=1).stderr


@pytest.mark.parametrize(
    ("proxy", "settings", "expected"),
    [
        ("host:8000", {}, "http://host:8000"),
        ("host:443", {"auth": {"type": "jupyterhub"}}, "https://host:443"),
        ("host:443", {"address": "https://hub/services/dask-gateway"}, None),
    ],
)
def test_the_api_is_on_the_port_of_the_proxy_unless_configured(proxy, settings, expected):
    with dask.config.set(gateway=settings):
        assert choose_api_url(proxy) == expected


@pytest.mark.parametrize("auth", [{"type": "jupyterhub"}, {"kwargs": {"password": "secret"}}])
def test_credentials_are_not_sent_unencrypted_to_a_guessed_url(auth):
    with dask.config.set(gateway={"auth": auth}), pytest.raises(ClusterError, match="unencrypted"):
        choose_api_url("host:8443")
