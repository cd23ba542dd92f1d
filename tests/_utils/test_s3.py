"""A VM waits for the credentials of its role, and a failed look-up is not remembered."""

from __future__ import annotations

import json

import boto3
import dask
import numpy as np
import pandas as pd
import pytest
from support.daemons import pick_free_ports
from support.metadata import StandInMetadata

import dask_dml as dml
from dask_dml._utils import s3 as patient_s3
from dask_dml.errors import StoreError

ROLES = "/latest/meta-data/iam/security-credentials/"
X = np.eye(3)


class RoleService(StandInMetadata):
    n_failures = 0
    has_role = True

    def _answer_as_aws(self, method, path, headers):
        if path == ROLES and self.has_role:
            return 200, "reader"
        if path != f"{ROLES}reader":
            return super()._answer_as_aws(method, path, headers)
        if self.n_failures:
            self.n_failures -= 1
            return 503, "Busy"
        keys = dict.fromkeys(["AccessKeyId", "SecretAccessKey", "Token"], "test")
        return 200, json.dumps(keys | {"Expiration": "2099-01-01T00:00:00Z"})


@pytest.fixture
def metadata(s3, monkeypatch, tmp_path):
    """Make this process a VM whose role may use the bucket, which holds a table."""
    bucket = s3.removeprefix("s3://")
    boto3.client("s3").put_object(Bucket=bucket, Key="rows.csv", Body=b"a,b\n1,2\n")
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_EC2_METADATA_DISABLED"):
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(patient_s3, "_PAUSE_S", 0.01)
    monkeypatch.setattr(patient_s3, "detect_provider", lambda: "none")
    with RoleService() as service:
        monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", service.url)
        yield service


def copy_dataset(bucket):
    dml.write_dataset(f"{bucket}/rows.zarr", X, X[0], overwrite=True)
    np.testing.assert_array_equal(dml.open_dataset(f"{bucket}/rows.zarr").X.compute(), X)


def read_table(bucket):
    assert pd.DataFrame(dml.read_frame(f"{bucket}/rows.csv").compute()).shape == (1, 2)


@pytest.mark.slow(ci_cases=2)
@pytest.mark.parametrize("use", [copy_dataset, read_table])
def test_a_busy_metadata_service_is_waited_for(s3, metadata, use):
    metadata.n_failures = 3
    use(s3)
    assert metadata.n_failures == 0


@pytest.mark.slow
def test_the_wait_is_limited(s3, metadata):
    metadata.n_failures = 10**6
    with (
        dask.config.set({"dml.store-wait": "50 ms"}),
        pytest.raises(StoreError, match=r"metadata service.*dml\.store-wait"),
    ):
        copy_dataset(s3)
    metadata.n_failures = 0
    copy_dataset(s3)


@pytest.mark.slow
def test_a_missing_role_is_refused_at_once_and_may_be_attached_later(s3, metadata):
    metadata.has_role = False
    with pytest.raises(StoreError, match="refuses access"):
        read_table(s3)
    assert metadata.requests.count(ROLES) <= 4
    metadata.has_role = True
    read_table(s3)


@pytest.mark.slow
def test_a_laptop_without_credentials_is_refused(s3, metadata, monkeypatch):
    (closed_port,) = pick_free_ports(1)
    monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", f"http://127.0.0.1:{closed_port}")
    with pytest.raises(StoreError, match="refuses access"):
        copy_dataset(s3)
