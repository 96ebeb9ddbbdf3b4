"""Validation of `serve`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from ripieno.cluster.certificates import init_certificates
from ripieno.orchestrator.runs.preflight.check_environment import check_serve
from ripieno.orchestrator.runs.preflight.option_conflicts import validate_spec
from ripieno.orchestrator.spec.field_validation import validate_fields
from ripieno.orchestrator.spec.yaml_loading import Source, apply_overrides
from tests.support.message_assertions import Mentions

GOOD: dict[str, Any] = {
    "task": "package.module:Class",
    "federate": {"workers": 2, "clients": "sites"},
    "serve": {"sites": ["north", "south"], "address": "127.0.0.1:7000"},
}


def list_violations(given: dict[str, Any], *overrides: str) -> list[str]:
    spec, problems = validate_fields(apply_overrides(Source(given), overrides))
    assert problems == ()
    return [found.message for found in validate_spec(spec)]


def test_valid_serve_sections_pass() -> None:
    assert list_violations(GOOD) == []


@pytest.mark.parametrize(
    ("override", "facts"),
    [
        (
            "federate.clients=2",
            "serve … sites … federate … sites",
        ),
        (
            "serve=",
            "federate.clients … sites … serve: {sites",
        ),
        ("serve.address=''", "serve.address … missing … address"),
        ("federate.workers=3", "federate.workers … 3 … serve.sites … 2 … <= 2"),
        ("serve.sites=[a, b, a]", "serve.sites … more than"),
    ],
)
def test_conflicting_options_are_rejected(override: str, facts: str) -> None:
    found = list_violations(GOOD, override)
    assert len(found) == 1
    assert found[0] == Mentions(facts)


def test_an_error_in_a_later_stage_has_its_location() -> None:
    stage = {"federate": {"workers": 3, "clients": "sites"}}
    chain = {"task": "package.module:Class", "train": {"workers": 1}, "then": [stage]}
    found = list_violations(chain)
    assert found == [Mentions("then.0.federate.clients … sites … --serve")]
    found = list_violations({**chain, "serve": GOOD["serve"]})
    assert [text.partition(" is 3")[0] for text in found] == ["then.0.federate.workers"]


@pytest.mark.parametrize(
    ("override", "facts"),
    [
        ("serve.address=7000", "serve.address: '7000' … engine.example:7000"),
        ("serve.address='[::1'", "serve.address: '[::1' … IPv6"),
        ("serve.address='::1:7000'", "serve.address: '::1:7000' … IPv6 address … brackets"),
        ("serve.address='127.0.0.1:70000'", "serve.address: '127.0.0.1:70000' … '70000'"),
        (
            "serve.address='10.0.0.1:7000'",
            "serve.certificates … server/cert.pem … 127.0.0.1",
        ),
        ("serve.certificates=/nowhere", "serve.certificates … /nowhere/server/ca.pem … missing"),
        ("serve.sites=[North]", "serve.sites: 'North' … 1 … 63 … 0-9 … '-'"),
    ],
)
def test_missing_files_are_reported(tmp_path: Path, override: str, facts: str) -> None:
    init_certificates(tmp_path, ["127.0.0.1"], ["north", "south"])
    given = GOOD | {"serve": {**GOOD["serve"], "certificates": str(tmp_path)}}
    quoted = override.replace("serve.address=7000", "serve.address='7000'")
    spec, problems = validate_fields(apply_overrides(Source(given), [quoted]))
    assert problems == ()
    (found,) = check_serve(spec)
    assert found.message == Mentions(facts)


def test_valid_certificates_pass(tmp_path: Path) -> None:
    init_certificates(tmp_path, ["127.0.0.1"], ["north", "south"])
    for address in ("127.0.0.1:7000", "0.0.0.0:0", "[::]:7000"):
        given = GOOD | {"serve": {"sites": ["north", "south"], "address": address, "certificates": str(tmp_path)}}
        spec, _ = validate_fields(Source(given))
        assert list(check_serve(spec)) == []
