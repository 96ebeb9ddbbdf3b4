"""`ripieno doctor` detects known misconfigurations."""

from __future__ import annotations

import socket
from collections.abc import Mapping

import pytest

from ripieno.orchestrator.cli.doctor_command import Finding, check_rdma, run_checks


def found(environment: Mapping[str, str]) -> dict[str, Finding]:
    return {finding.what: finding for finding in run_checks(environment)}


def test_a_default_environment_passes() -> None:
    findings = found({})
    assert findings["Ray"].passed
    assert "RAY_ADDRESS" in findings["Ray"].found
    assert findings["MLflow"].passed
    assert findings["packages"].passed
    assert "torch" in findings["packages"].found


@pytest.mark.parametrize(
    ("variable", "value", "what", "advice"),
    [
        ("RAY_ADDRESS", "http://127.0.0.1:8265", "Ray", "HOST:6379"),
        ("RAY_ADDRESS", "ray://127.0.0.1:10001", "Ray", "HOST:6379"),
        ("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0", "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "Unset"),
        ("RAY_TMPDIR", "/tmp/" + "x" * 60, "RAY_TMPDIR", "40"),
        ("https_proxy", "http://proxy:3128", "https_proxy", "no_proxy"),
    ],
)
def test_a_known_mistake_gets_advice(variable: str, value: str, what: str, advice: str) -> None:
    finding = found({variable: value})[what]
    assert not finding.passed
    assert advice in finding.advice


def test_an_unresponsive_service_is_reported_without_hanging() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        findings = found({"RAY_ADDRESS": address, "MLFLOW_TRACKING_URI": f"http://{address}"})
    assert f"{address} (Connection refused)" in findings["Ray"].found
    assert not findings["MLflow"].passed


@pytest.mark.parametrize(
    ("uri", "expected"),
    [("http://me:secret@127.0.0.1", "http://127.0.0.1"), ("http://127.0.0.1:x", "http://127.0.0.1:x")],
)
def test_an_invalid_server_is_reported_as_unreachable_without_its_password(uri: str, expected: str) -> None:
    finding = found({"MLFLOW_TRACKING_URI": uri})["MLflow"]
    assert finding.found.startswith(f"{expected}; ")
    assert not finding.passed


def test_a_proxy_that_bypasses_this_machine_is_fine() -> None:
    assert "https_proxy" not in found({"https_proxy": "http://proxy:3128", "no_proxy": "localhost,127.0.0.1"})


@pytest.mark.parametrize(
    ("library", "limit", "passed"),
    [("libibverbs.so.1", -1, True), (None, -1, False), ("libibverbs.so.1", 65536, False)],
)
def test_an_rdma_adapter_needs_its_library_and_locked_memory(tmp_path, monkeypatch, library, limit, passed) -> None:
    monkeypatch.setattr("ctypes.util.find_library", lambda name: library)
    monkeypatch.setattr("resource.getrlimit", lambda kind: (limit, limit))
    assert not list(check_rdma(tmp_path))
    (tmp_path / "mlx5_0").mkdir()
    assert [(finding.found, finding.passed) for finding in check_rdma(tmp_path)] == [("mlx5_0", passed)]
