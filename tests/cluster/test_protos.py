"""The generated protobuf modules are up to date, and a stale one is reported."""

import re
from pathlib import Path

import pytest

from ripieno.protos import generate


def test_the_committed_modules_are_current() -> None:
    assert generate.find_outdated() == []


def test_a_stale_module_is_named_and_fails_the_check(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    stale = Path("protos/ripieno_pb2.py")
    monkeypatch.setattr(generate, "find_outdated", lambda: [stale])
    monkeypatch.setattr("sys.argv", ["generate", "--check"])
    assert generate.main() == 1
    assert re.search(f"{stale}: .*`make protos`", capsys.readouterr().err)
