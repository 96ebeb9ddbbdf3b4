"""The Dockerfile, Compose file and Ray configuration pass their tools' checks and use this repository's versions."""

from __future__ import annotations

import re
import shlex
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.main import get_command

from ripieno.orchestrator.cli import app
from tests.support.external_programs import run

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"
SECRETS = ("POSTGRES_PASSWORD", "RAY_AUTH_TOKEN", "S3_SECRET")


@pytest.fixture(scope="module")
def compose() -> Mapping[str, Any]:
    """Return the file as Docker Compose resolves it."""
    done = run("docker-compose", "-f", DEPLOY / "compose.yaml", "config", **dict.fromkeys(SECRETS, "secret"))
    assert done.returncode == 0, done.stderr
    found: Mapping[str, Any] = yaml.safe_load(done.stdout)
    return found


def test_hadolint_finds_nothing_in_the_dockerfile() -> None:
    done = run("hadolint", DEPLOY / "Dockerfile")
    assert done.returncode == 0, done.stdout


def test_shellcheck_finds_nothing_in_the_scripts() -> None:
    done = run("shellcheck", "--severity=warning", *DEPLOY.glob("*.sh"))
    assert done.returncode == 0, done.stdout


def test_the_build_context_has_every_file_that_the_image_needs() -> None:
    ignore = (DEPLOY / "Dockerfile.dockerignore").read_text().splitlines()
    sent = {line[1:] for line in ignore if line.startswith("!")}
    assert all((ROOT / path).exists() for path in sent)
    assert {"ripieno", *(link.name for link in (ROOT / "ripieno").iterdir() if link.is_symlink())} <= sent
    assert set(re.findall(r"^COPY (?:--\S+ )*(\S+)", (DEPLOY / "Dockerfile").read_text(), re.MULTILINE)) <= sent


def test_compose_publishes_the_controller_and_binds_mlflow_to_loopback(compose: Mapping[str, Any]) -> None:
    ports = {name: service["ports"] for name, service in compose["services"].items() if "ports" in service}
    assert set(ports) == {"controller", "mlflow"}
    assert [port["published"] for port in ports["controller"]] == ["7300"]
    assert [port["host_ip"] for port in ports["mlflow"]] == ["127.0.0.1"]


def test_compose_publishes_the_address_for_ray_jobs_on_request() -> None:
    files = ("-f", DEPLOY / "compose.yaml", "-f", DEPLOY / "compose.ray-jobs.yaml")
    done = run("docker-compose", *files, "config", **dict.fromkeys(SECRETS, "secret"))
    controller = yaml.safe_load(done.stdout)["services"]["controller"]
    assert [*controller["entrypoint"], *controller["command"]] == ["ripieno-controller", "--ray-jobs=0.0.0.0:7303"]
    assert [port["published"] for port in controller["ports"]] == ["7300", "7303"]


def test_compose_pins_images_and_monitors_all_long_running_services(compose: Mapping[str, Any]) -> None:
    for name, service in compose["services"].items():
        assert re.search(r":\d+\.\d+", service["image"]), name
        assert "healthcheck" in service or service["restart"] == "on-failure", name


def test_compose_gives_ray_shared_memory_and_its_token(compose: Mapping[str, Any]) -> None:
    for name in ("controller", "ray-head", "ray-worker"):
        service = compose["services"][name]
        assert int(service["shm_size"]) >= 2 << 30
        assert service["environment"]["RAY_AUTH_MODE"] == "token"
        assert service["environment"]["RAY_AUTH_TOKEN"] == "secret"


@pytest.mark.parametrize("secret", SECRETS)
def test_compose_does_not_start_without_its_secrets(secret: str) -> None:
    others = {name: "secret" for name in SECRETS if name != secret}
    done = run("docker-compose", "--env-file", "/dev/null", "-f", DEPLOY / "compose.yaml", "config", **others)
    assert f"{secret} is missing" in done.stderr
    assert not done.stdout


def test_ray_accepts_the_launcher_configuration() -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    validate_config(prepare_config(yaml.safe_load((DEPLOY / "ray-up.yaml").read_text())))


def test_ripieno_accepts_the_options_used_in_deploy() -> None:
    texts = [(DEPLOY / name).read_text() for name in ("README.md", "controller.sh", "helm/ripieno/templates/NOTES.txt")]
    lines = re.findall(r"^ *ripieno ((?:access|controller) [^>&\n]*)", "\n".join(texts), re.MULTILINE)
    assert len(lines) == 4
    for line in lines:
        name, *words = shlex.split(line.replace('"$@"', ""))
        get_command(app).commands[name].make_context(name, words)  # type: ignore[attr-defined]


def test_images_have_this_version_and_the_pinned_ray() -> None:
    ours = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    chart = yaml.safe_load((DEPLOY / "helm" / "ripieno" / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == ours
    texts = [file.read_text() for file in DEPLOY.rglob("*") if file.is_file() and file.name != ".env"]
    assert {tag for text in texts for tag in re.findall(r"ripieno:(\d[\w.]*)", text)} == {ours}
    (ray,) = re.findall(r"^ray==(.+)$", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    assert {version for text in texts for version in re.findall(r"rayVersion: (\S+)", text)} == {ray}
