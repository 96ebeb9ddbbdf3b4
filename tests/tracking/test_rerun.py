"""A rerun from MLflow executes nothing that the hiding of secrets has changed. The oracle is the first run's spec."""

import json
import re
import shutil
from pathlib import Path

import pytest

from ripieno.errors import BadInput
from ripieno.orchestrator.cli import rerun
from ripieno.orchestrator.engine.storage.code_copies import find_latest_version
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.uris import redact_spec
from ripieno.orchestrator.runs.lifecycle.run_folder_creation import build_start_record
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.runtime.user_code.kept_code import keep_new_code
from ripieno.orchestrator.tracking.code_record import RECORD, write_record

SERVER = "tracking.uri=sqlite:///unused.db"
SCRIPT = 'DATA = "abfss://train@lake.example/v2"\n'


@pytest.fixture
def record(tmp_path, monkeypatch):
    """A function that records a command as its run would, and enters an empty folder."""
    uploaded = tmp_path / "uploaded"
    monkeypatch.setattr(
        rerun, "query_run", lambda _, __, part, to: shutil.copytree(uploaded, to, dirs_exist_ok=True) and ""
    )
    monkeypatch.setattr(rerun, "activate_environment", lambda *_: None)
    monkeypatch.setattr(rerun, "add_import_paths", lambda *_: None)

    def upload(args, script="", *, is_old=False, **top):
        for name in ("uploaded", "project", "again", "runs/first"):
            (tmp_path / name).mkdir(parents=True)
        monkeypatch.chdir(tmp_path / "project")
        monkeypatch.syspath_prepend(tmp_path / "project")
        Path("fit.py").write_text(script)
        spec, files = check_statically({"command": {"args": args}, **top}), RunFolder(tmp_path / "runs/first")
        with keep_new_code(files):
            started = build_start_record(spec, "first", "", "")
        write_record(find_latest_version(files.code), files, started, uploaded)
        if is_old:
            content = json.loads((uploaded / RECORD).read_text())
            (uploaded / RECORD).write_text(json.dumps({key: content[key] for key in content.keys() - {"hidden"}}))
        (uploaded / "spec.json").write_text(json.dumps(redact_spec(started.spec)))
        (uploaded / "tags.json").write_text("{}")
        monkeypatch.chdir(tmp_path / "again")
        return spec

    return upload


def prepare(*overrides):
    return check_statically(rerun.prepare_rerun("mlflow:first", [SERVER, *overrides]), overrides)


def list_requested_keys(*overrides):
    with pytest.raises(BadInput) as refused:
        prepare(*overrides)
    return re.findall(r"--set (\S+)=…", str(refused.value))


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize(
    "args",
    [
        ["bash", "-c", "python fit.py --caption_key title --epochs 3"],
        ["python", "fit.py", "abfss://train@lake.example/v2"],
        ["python", "fit.py", "https://lake.example/v2?sig=abc&page=2"],
        ["python", "fit.py", "--password=a hunter2"],
    ],
)
def test_each_altered_value_is_requested_and_then_used(record, args, is_old):
    first = record(args, is_old=is_old, environment={"variables": {"API_KEY": "hunter2", "PLAIN": "1"}})
    overrides = {"command.args.2": args[2], "environment.variables.API_KEY": "hunter2"}
    given = [f"{key}={json.dumps(value)}" for key, value in overrides.items()]
    assert sorted(list_requested_keys()) == [*overrides]
    assert list_requested_keys(given[1]) == ["command.args.2"]
    again = prepare(*given)
    assert (again.command, again.environment) == (first.command, first.environment)


@pytest.mark.parametrize("is_old", [False, True])
def test_a_value_that_only_looks_altered_is_requested_if_the_record_has_no_list(record, is_old):
    first = record(["python", "fit.py", "s3://bucket/rows", "***"], is_old=is_old)
    if is_old:
        assert list_requested_keys() == ["command.args.2", "command.args.3"]
    assert prepare(*[f"command.args={json.dumps(first.command.args)}"] * is_old).command == first.command


def test_an_altered_file_is_never_put_where_it_would_be_executed(record):
    record(["python", "fit.py"], SCRIPT)
    for _ in range(2):
        with pytest.raises(BadInput, match=r"fit\.py"):
            prepare()
        assert not Path("fit.py").exists()
    Path("fit.py.redacted").rename("fit.py")
    with pytest.raises(BadInput, match=r"fit\.py"):
        prepare()
    Path("fit.py").write_text(SCRIPT)
    prepare()
    assert Path("fit.py").read_text() == SCRIPT
