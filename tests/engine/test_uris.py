"""Redaction and joining of URIs."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.storage.uris import join_uri, redact_credentials, redact_spec

PARTS = st.text("ab%:.", min_size=1)


@pytest.mark.parametrize(
    ("uri", "expected"),
    [
        ("s3://b/runs", "s3://b/runs/r-1/values"),
        ("s3://b/runs?endpoint_override=minio:9000", "s3://b/runs/r-1/values?endpoint_override=minio:9000"),
        ("/data/why?/runs", "/data/why?/runs/r-1/values"),
        ("runs", "runs/r-1/values"),
    ],
)
def test_a_joined_path_precedes_the_uris_query(uri: str, expected: str) -> None:
    assert join_uri(uri, "r-1", "values") == expected


@given(PARTS, PARTS, st.sampled_from(["", "/", "/a/b@c", "?x=y"]))
def test_a_displayed_uri_has_no_secret(user: str, password: str, rest: str) -> None:
    assert redact_credentials(f"s3://{user}:{password}@host{rest}") == f"s3://host{rest}"
    assert redact_credentials(f"s3://{user}@host{rest}") == f"s3://host{rest}"


def test_a_password_may_contain_an_at_sign() -> None:
    assert redact_credentials("postgresql://me:p@ss@db/mlflow") == "postgresql://db/mlflow"


@pytest.mark.parametrize("uri", ["", "runs/a@b", "sqlite:////data/a@b.db", "http://127.0.0.1:5000/@team", "s3://b/a@b"])
def test_a_uri_without_a_secret_is_shown_whole(uri: str) -> None:
    assert redact_credentials(uri) == uri


def test_a_spec_is_shown_without_the_secrets_of_its_uris() -> None:
    spec = {
        "storage": "s3://key:secret@b",
        "tracking": {"uri": "http://me:pw@h"},
        "then": [{"from": "s3://k@b"}],
        "seed": 1,
    }
    redacted = {"storage": "s3://b", "tracking": {"uri": "http://h"}, "then": [{"from": "s3://b"}], "seed": 1}
    assert redact_spec(spec) == redacted


@pytest.mark.parametrize(
    "uri",
    [
        "postgresql+psycopg://db/mlflow?user=u&password=S3CRET",
        "postgresql://db/mlflow?sslpassword=S3CRET&sslmode=require",
        "postgresql://db/mlflow?pass%77ord=S3CRET",
        "postgresql://me:S3/CRET@db/mlflow",
        "abfs://account.blob.core.windows.net/c?sv=2022&sig=S3CRET%3D",
        "https://b.s3.amazonaws.com/k?X-Amz-Credential=S3CRET&X-Amz-Signature=S3CRET",
        "s3://bucket?access_key=S3CRET&secret_key=S3CRET&region=eu",
        "mssql+pyodbc:///?odbc_connect=DRIVER%3Dx%3BPWD%3DS3CRET",
        "Max retries exceeded with url: /api?access_token=S3CRET (Caused by a timeout)",
    ],
)
def test_passwords_and_signatures_are_hidden_in_any_part_of_a_uri(uri: str) -> None:
    redacted = redact_credentials(uri)
    assert "CRET" not in redacted
    assert redact_credentials(redacted) == redacted
    assert all(kept in redacted for kept in ("sslmode=require", "region=eu", "sv=2022", "timeout") if kept in uri)
