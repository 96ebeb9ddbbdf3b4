"""Whatever takes a path handles a URI or rejects it by name. No URI becomes a local folder."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import ripieno as api
from ripieno._shared.uri_detection import describe_uri
from ripieno.data import ArrowData, read_table
from ripieno.errors import BadInput, DataInvalid, SpecInvalid
from ripieno.orchestrator.records.stored_specs import read_stored
from ripieno.orchestrator.runs.preflight.resume_overrides import override_resources
from ripieno.orchestrator.runs.preflight.validate_spec import check, check_statically
from tests.cli.test_commands import ripieno
from tests.cli.test_completion_and_help import COMMANDS

URI = "s3://key:hunter2@bucket/x"
MISTYPED = ("s3:/bucket", "S3://bucket", " s3://bucket", "s3:bucket", "gs:\\\\bucket", "gs::/bucket")
URIS = (URI, "https://host.invalid/x", "file:///x", *MISTYPED)
SPEC = {"task": "task:Tiny", "train": {"workers": 1}}
NOT_PATHS = re.compile(r"\w+[=:]\w+|NxG|KEY|METRIC|SHAPE|USER|ROLE|NAME|MODULE|TEXT|HOST|IP|COMMAND|CONFIG|\[?NODE…\]?")
"""Metavars of the text parameters that are no paths. Every other one must reject URIs."""

PARAMETERS = [
    pytest.param(name, parameter, id=f"{name} {parameter.name}")
    for name, command in COMMANDS.items()
    for parameter in command.params
    if not getattr(parameter, "is_flag", False)
    and parameter.name != "device"
    and (name == "new" or not NOT_PATHS.fullmatch(parameter.metavar or ""))
]


@pytest.fixture(autouse=True)
def empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (folder := tmp_path / "cwd").mkdir()
    monkeypatch.chdir(folder)
    yield
    assert not list(folder.iterdir())


@pytest.mark.parametrize(("command", "tested"), PARAMETERS)
@pytest.mark.slow
def test_every_parameter_rejects_a_uri(command: str, tested: Any) -> None:
    is_option = tested.opts[0].startswith("-")
    for uri in MISTYPED[:2] if tested.metavar in ("URI", "URL") else (URI, *MISTYPED[:2]):
        words = command.split()
        for parameter in COMMANDS[command].params:
            if parameter is tested or parameter.required:
                words += [flag for flag in parameter.opts[:1] if flag.startswith("-")]
                words.append(uri if parameter is tested else "1")
        code, _, error = ripieno(*words)
        assert code == 2, error
        assert (tested.opts[0] if is_option else tested.metavar or tested.name).lower() in error.lower()
        if "Invalid value" not in error:  # typer's own, for numbers, choices and files that must exist
            assert "URI" in error
            assert "hunter2" not in error
            assert tested.name != "state" or "storage" in error


@pytest.mark.parametrize(
    ("key", "spec"),
    [
        ("state", SPEC | {"state": "@"}),
        ("train.start", {"train": {"workers": 1, "start": "@"}}),
        ("train.trainer.deepspeed.config", {"train": {"workers": 1, "trainer": {"deepspeed": {"config": "@"}}}}),
        ("federate.start", {"federate": {"start": "@"}}),
        ("search.start", {"search": {"workers": 1, "space": {"clip_norm": {"log": [1, 2]}}, "start": "@"}}),
        ("compress.start", {"compress": {"start": "@"}}),
        ("predict.files", {"predict": {"workers": 1, "files": "@"}}),
        ("merge.sources.1", {"merge": {"sources": ["a", "@"]}}),
        ("merge.sources.0.path", {"merge": {"sources": [{"path": "@"}]}}),
        ("merge.base", {"merge": {"base": "@"}}),
        ("serve.certificates", SPEC | {"serve": {"certificates": "@"}}),
        ("then.0.predict.files.1", SPEC | {"then": [{"predict": {"workers": 1, "files": ["a", "@"]}}]}),
    ],
)
def test_a_key_that_takes_a_path_rejects_a_uri(key: str, spec: dict[str, Any]) -> None:
    for uri in URIS:
        with pytest.raises(SpecInvalid) as raised:
            check_statically(json.loads(json.dumps(spec).replace('"@"', json.dumps(uri))))
        [problem] = [problem for problem in raised.value.problems if "URI" in problem.message]
        assert ".".join(map(str, problem.keys)).startswith(key)
        assert "hunter2" not in problem.message


@pytest.mark.parametrize(
    ("key", "value"),
    [
        *((key, uri) for key in ("state", "storage", "tracking.uri") for uri in (*MISTYPED, "s3//bucket")),
        ("tracking.uri", "sqlite:///s3://bucket/mlflow.db"),
    ],
)
def test_a_mistyped_uri_is_rejected_before_the_environment_is_created(key: str, value: str) -> None:
    with pytest.raises(SpecInvalid) as raised:
        check(SPEC | {"environment": {"packages": ["./missing.whl"]}}, [f"{key}={json.dumps(value)}"])
    assert [problem.keys for problem in raised.value.problems] == [tuple(key.split("."))]


@pytest.mark.parametrize(
    "override",
    [
        *(f"storage={uri}" for uri in ("s3://bucket/runs?region=x", "file:///backup", "backup")),
        *(f"tracking.uri={uri}" for uri in ("sqlite:////x/a.db", "postgresql+psycopg://host/db", "file:/x")),
        *(f"train.start={model}" for model in ("models:/name@best", "hf:owner/name", "search:r/top:1")),
        "train.model={state: 's3://bucket'}",
    ],
)
def test_supported_uris_are_accepted(override: str) -> None:
    check_statically(SPEC, [override])


@pytest.mark.parametrize("path", ["C:/runs", "C:\\runs", "s3/runs", "lr:0.1/runs", "12:30/runs", "/old/s3:/bucket", ""])
def test_paths_with_colons_are_paths(path: str) -> None:
    assert not describe_uri(path)


def test_a_stored_spec_with_a_uri_opens_and_resumes(tmp_path: Path) -> None:
    spec = check_statically(SPEC).model_copy(update={"state": "s3://bucket", "storage": "s3:/bucket"})
    (file := tmp_path / "spec.json").write_text(spec.model_dump_json())
    assert override_resources(read_stored(file), ["resources.per_worker.cpu=2"]).storage == spec.storage


@pytest.mark.parametrize("uri", [URI, Path(URI)], ids=["str", "Path"])
@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("spec", lambda uri: api.run(uri)),
        ("state", lambda uri: api.runs(state=uri)),
        ("state", lambda uri: api.resume("last", state=uri)),
        ("state", lambda uri: api.replay("last", state=uri)),
        ("state", lambda uri: api.load("last", state=uri)),
        ("state", lambda uri: api.Client(uri)),
        ("access", lambda uri: api.Client(access=uri)),
        ("folder", lambda uri: api.Client().download("last", uri)),
        ("path", lambda uri: read_table(["../a.csv", uri])),
        ("cache", lambda uri: ArrowData("../a.csv", cache=uri)),
    ],
)
def test_a_python_argument_rejects_a_uri(name: str, call: Callable[[Any], object], uri: str | Path) -> None:
    Path("../a.csv").write_text("x,y\n1,2\n")
    with pytest.raises((BadInput, DataInvalid), match=f"{name}.*URI") as raised:
        call(uri)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("variable", "command"),
    [
        ("RIPIENO_ACCESS", "list"),
        ("XDG_STATE_HOME", "show last"),
        ("RIPIENO_DATABASE", "controller"),
        ("MLFLOW_TRACKING_URI", "controller"),
    ],
)
def test_a_variable_rejects_a_uri(variable: str, command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(variable, MISTYPED[0])
    code, _, error = ripieno(*command.split())
    assert code == 2
    assert variable in error
