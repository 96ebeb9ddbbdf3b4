"""A broken access file is reported as such, and not as an unreachable controller."""

from __future__ import annotations

from pathlib import Path

import pytest

from ripieno.orchestrator.runs.client.controller_client import Client
from ripieno.orchestrator.runs.client.credentials_file import AccessFileInvalid
from tests.support.message_assertions import Mentions


@pytest.mark.parametrize(
    ("content", "facts"),
    [
        (b'{"address": "127.0.0.1:7300", "token": "secret",', "truncated"),
        (b'{"address": "127.0.0.1:7300", "token": "secret"}', "certificate"),
        (b'{"address": 7300}', "address"),
        (b'{"other": ' + b"[" * 100_000, "access file"),
        (b" " * 300_000, "200,000 bytes"),
        ('{"token": "secret"}'.encode("utf-16"), "UTF-8"),
        (None, "No such file"),
    ],
    ids=["truncated", "incomplete", "type", "nested", "large", "utf-16", "missing"],
)
def test_the_error_names_the_file_and_its_fault(content: bytes | None, facts: str, tmp_path: Path) -> None:
    file = tmp_path / "ann.json"
    if content is not None:
        file.write_bytes(content)
    with pytest.raises(AccessFileInvalid) as invalid:
        Client(access=file).runs()
    assert str(invalid.value) == Mentions(f"ann.json … {facts}")
    assert "secret" not in str(invalid.value)
