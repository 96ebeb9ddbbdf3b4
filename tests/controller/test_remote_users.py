"""A user with an access file: submissions, commands about stored runs, and errors."""

import json
import os
import shutil
import sys
import tarfile
import time
from pathlib import Path

import pytest
from msgspec import structs
from typer.testing import CliRunner

from ripieno.cluster.worker_connections.self_signed_certificate import make_certificate
from ripieno.orchestrator.cli import app
from ripieno.orchestrator.controller import remote_command_service, uploaded_code_store
from ripieno.orchestrator.controller.admission_control import AdmissionRules
from ripieno.orchestrator.controller.database import DatabaseInvalid, QueueUnusable, take_database_password
from ripieno.orchestrator.controller.engine_processes import get_log_path
from ripieno.orchestrator.controller.grpc_service import ServiceSettings, serve_rpcs
from ripieno.orchestrator.controller.run_deletion import DAY_S, PackageSweep
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.controller.run_submission import (
    get_submission_path,
    make_submission_environment,
    prepare_code,
)
from ripieno.orchestrator.engine.journal.records import Ended, Started
from ripieno.orchestrator.engine.storage.git_status import COMMIT_ENV
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.summary.model_hash_verification import hash_model_files
from ripieno.orchestrator.runs.client.controller_client import Client, TransferFailed, receive_output
from ripieno.orchestrator.runs.client.credentials_file import VARIABLE, Access, AccessFileInvalid
from ripieno.orchestrator.runs.client.errors import NotSubmitted, Refused
from ripieno.orchestrator.runs.client.grpc_connection import SERVER_NAME
from ripieno.orchestrator.runtime.environment.secrets import SecretInvalid
from ripieno.orchestrator.spec import SpecInvalid
from ripieno.protos import controller_pb2 as pb
from tests.cli.test_run_listing import append
from tests.controller.test_code_package import needs_git
from tests.support.message_assertions import Mentions
from tests.support.remote_worker import wait_until
from tests.support.user_projects import commit_all, write_files

pytestmark = pytest.mark.slow

SPEC = {"task": "task:T", "train": {"workers": 1}}
WEIGHTS = bytes(range(256)) * 5000  # more than one chunk


@pytest.fixture
def users(controlled, tmp_path, monkeypatch):
    """Clients by name, in a project whose task cannot be imported here. RIPIENO_ACCESS is ann's."""
    monkeypatch.chdir(write_files(tmp_path / "project", {"task.py": "import only_on_the_cluster"}))
    monkeypatch.setenv(VARIABLE, str(tmp_path / "ann.json"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    roles = {"ann": "submit", "ben": "submit", "eve": "view"}
    for user, role in roles.items():
        controlled.client.admit(user, role).write(tmp_path / f"{user}.json")
    return {user: Client(access=tmp_path / f"{user}.json") for user in roles}


def start(controlled, run, status, parent=""):
    """Write the files of a submitted run that has started, or of one of its stages."""
    entry, files = controlled.queue.get(parent or run), RunFolder(controlled.queue.state / run)
    files.path.mkdir()
    files.spec.write_text(json.dumps(entry.spec))
    cwd = prepare_code(controlled.queue.folder, entry).cwd
    append(files, Started(run, entry.spec, "", "", {}, 0, "", (cwd, "/lib"), parent, folder=cwd))
    if status == "done":
        files.model.write_bytes(WEIGHTS)
        append(files, Ended("done", "", "ab", "", hash_model_files(files)))
    controlled.queue.change(entry.run, status=status)
    return files


def invoke(*words):
    result = CliRunner().invoke(app, words, catch_exceptions=False)
    return result.exit_code, result.output


def test_the_client_validates_the_spec_but_not_the_task(users):
    for start_from in ("run:other", "models:/m@best"):
        users["ann"].submit(SPEC, overrides=[f"train.start={start_from}"])
    with pytest.raises(SpecInvalid, match="min_workers"):
        users["ann"].submit(SPEC, overrides=["train.min_workers=5"])
    assert len(users["ann"].runs()) == 2


def test_run_last_resolves_to_the_submitters_own_run(controlled, users):
    with pytest.raises(Refused, match="ann"):
        users["ann"].submit(SPEC, overrides=["train.start=run:last"])
    for run, user in (("mine", "ann"), ("theirs", "ben")):
        users[user].submit(SPEC, name=run)
        start(controlled, run, "done")
    for _ in range(2):
        users["ann"].submit(SPEC, name="b", overrides=["train.start=run:last", "train.model.start=run:last"])
    train = controlled.queue.get("b").spec["train"]
    assert (train["start"], train["model"]) == ("run:mine", {"start": "run:last"})
    users["ben"].submit({"task": "task:T", "merge": {"sources": ["run:last", "run:mine"]}}, name="c")
    assert controlled.queue.get("c").spec["merge"]["sources"] == ["run:theirs", "run:mine"]


def test_a_run_prefix_never_resolves_to_another_users_run(controlled, users):
    users["ben"].submit(SPEC, name="base-2")
    start(controlled, "base-2", "done")
    users["ben"].submit(SPEC, overrides=["train.start=run:base"])
    users["ann"].submit(SPEC, overrides=["train.start=run:base-2"])
    with pytest.raises(Refused, match="base-2"):
        users["ann"].submit(SPEC, overrides=["train.start=run:base"])
    users["ben"].submit(SPEC, name="base")
    child = users["ben"].submit(SPEC, overrides=["train.start=run:base"])
    assert users["ben"].run(child).after == ("base",)


def test_mlflows_database_is_never_among_uploaded_code(controlled, users):
    with pytest.raises(Refused, match=r"tracking\.uri"):
        users["ann"].submit(SPEC, overrides=["tracking.uri=sqlite:///mlflow.db"])
    with pytest.raises(Refused, match="write_paths"):
        users["ann"].submit(SPEC, overrides=["tracking.uri=sqlite:////data/mlflow.db"])
    controlled.client.set_policy({"isolation": {"write_paths": ["/data"]}})
    users["ann"].submit(SPEC, overrides=["tracking.uri=sqlite:////data/mlflow.db"])
    with pytest.raises(Refused, match="reserved"):
        users["ann"].submit(SPEC, name="mlartifacts")
    controlled.goes()
    settings = ServiceSettings("127.0.0.1:0", AdmissionRules({"CPU": 4}), "sqlite:///team.db")
    with serve_rpcs(controlled.queue, controlled.beats, settings, controlled.queue.folder / "access.json"):
        Client(controlled.queue.state, access=controlled.queue.folder / "access.json").admit("ann").write(
            Path("a.json")
        )
        entry = controlled.queue.get(Client(access="a.json").submit(SPEC))
    assert entry.spec["tracking"]["uri"] == f"sqlite:///{Path.cwd()}/team.db"


def test_another_users_spec_and_log_cannot_control_the_terminal(controlled, users):
    codes = "\x1b]0;title\x07\x1b[2J\x9b2J"
    users["ben"].submit({**SPEC, "train": {"workers": 1, "start": f"weights{codes}", "model": {"a": codes}}}, name="b")
    get_log_path(controlled.queue.folder, "b").write_text(f"{codes}größe\n")
    for command in ("show", "logs"):
        code, output = invoke(command, "b")
        assert (code, "title" in output, set(output) & set("\x1b\x07\x9b")) == (0, True, set())
    assert "größe\n" in output


def test_a_run_that_failed_before_it_had_a_folder_is_listed_on_the_controllers_machine(controlled, users, monkeypatch):
    users["ann"].submit(SPEC, name="a")
    controlled.queue.change("a", status="failed", why="no only_on_the_cluster")
    monkeypatch.delenv(VARIABLE)
    assert "only_on_the_cluster" in invoke("list", "--state", str(controlled.queue.state))[1]


def test_local_checks_are_optional_for_a_local_controller(controlled, users):
    with pytest.raises(SpecInvalid, match="absent"):
        controlled.client.submit({**SPEC, "task": "absent:T"})
    controlled.client.submit({**SPEC, "task": "absent:T"}, local_checks=False)


@pytest.mark.parametrize("status", ["failed", "cancelled", "paused"])
def test_a_stopped_run_continues_with_the_code_and_environment_sent_last(controlled, users, status):
    users["ann"].submit(SPEC, name="a")
    files, stage = start(controlled, "a", status), start(controlled, "a.1-train", status, parent="a")
    for version in ("second", "third"):
        controlled.queue.change("a", status=status, wish="pause" if status == "paused" else "run")
        Path("task.py").write_text(version)
        users["ann"].submit(SPEC, name="a", overrides=[f"environment.variables.V={version}"])
        entry = controlled.queue.get("a")
        assert (Path(entry.cwd, "task.py").read_text(), entry.wish) == (version, "run")
        for run in map(read_run, (files.path, stage.path)):
            assert Path(run.started.folder, "task.py").read_text() == version
            assert run.started.paths == (run.started.folder, "/lib")
            assert run.spec.environment.variables == {"V": version}
    controlled.queue.change("a", status="failed")
    with pytest.raises(Refused, match="spec"):
        users["ann"].submit(SPEC, name="a", overrides=["train.epochs=9"])


@pytest.mark.parametrize("exported", [("", "http://127.0.0.1:1"), ("http://127.0.0.1:1", "")])
def test_a_run_is_resubmitted_from_a_shell_that_differs_in_its_registry(controlled, users, monkeypatch, exported):
    monkeypatch.setenv("MLFLOW_REGISTRY_URI", exported[0])
    users["ann"].submit(SPEC, name="a")
    start(controlled, "a", "failed")
    monkeypatch.setenv("MLFLOW_REGISTRY_URI", exported[1])
    users["ann"].submit(SPEC, name="a")
    entry = controlled.queue.get("a")
    assert (entry.status, entry.spec.get("tracking", {}).get("registry_uri", "")) == ("waiting", exported[0])


def test_a_run_of_an_earlier_release_stays_with_its_outputs_but_no_new_run_sees_them(controlled, users):
    users["ann"].submit(SPEC, name="old")
    shared = Path(shutil.copytree(upload := Path(controlled.queue.get("old").cwd), upload.with_suffix("")))
    (shared / "last.json").touch()
    controlled.queue.change("old", cwd=str(shared), folder=str(shared))
    start(controlled, "old", "failed")
    for run in ("old", "new"):
        users["ann"].submit(SPEC, name=run)
    folders = [prepare_code(controlled.queue.folder, controlled.queue.get(run)).cwd for run in ("old", "new")]
    assert [Path(folder, "last.json").exists() for folder in folders] == [True, False]


def test_a_run_that_failed_its_checks_can_be_replaced(controlled, users):
    users["ann"].submit(SPEC, name="a")
    controlled.queue.change("a", status="failed")
    users["ann"].submit(SPEC, name="a", overrides=["train.workers=2"])
    entry = controlled.queue.get("a")
    assert (entry.status, entry.most, entry.spec["train"]["workers"]) == ("waiting", 2, 2)


@pytest.mark.parametrize("status", ["waiting", "running", "done"])
def test_changed_code_is_rejected_for_an_active_or_finished_run(controlled, users, status):
    users["ann"].submit(SPEC, name="a")
    controlled.queue.change("a", status=status)
    before = controlled.queue.get("a")
    Path("report.html").write_text("an output, not code")
    users["ann"].submit(SPEC, name="a")
    Path("task.py").write_text("edited")
    with pytest.raises(Refused, match=r"task\.py"):
        users["ann"].submit(SPEC, name="a")
    assert controlled.queue.get("a") == before


@needs_git
def test_the_engine_gets_the_submitters_commit(controlled, users):
    def submit():
        entry = controlled.queue.get(users["ann"].submit(SPEC))
        return make_submission_environment(controlled.queue.folder, entry)[COMMIT_ENV]

    assert submit() == ""
    commit = commit_all(Path.cwd())
    write_files(Path.cwd(), {".hidden": "not uploaded"})
    assert submit() == commit
    Path("untracked.py").touch()
    assert submit() == f"{commit}-dirty"
    Path("untracked.py").unlink()
    Path("task.py").write_text("edited")
    assert submit() == f"{commit}-dirty"


def test_secrets_are_in_one_private_file(controlled, users, monkeypatch):
    spec = {**SPEC, "environment": {"secrets": ["A_TOKEN"]}}
    with pytest.raises(SecretInvalid, match="A_TOKEN"):
        users["ann"].submit(spec)
    monkeypatch.setenv("A_TOKEN", "s3cret")
    with pytest.raises(SecretInvalid, match="A_TOKEN"):
        users["ann"].submit(spec, overrides=["train.model.token=s3cret"])
    users["ann"].submit(spec, name="a")
    file = get_submission_path(controlled.queue.folder, "a")
    stored = [path for path in controlled.queue.state.rglob("*") if path.is_file() and b"s3cret" in path.read_bytes()]
    assert (stored, file.stat().st_mode & 0o077) == ([file], 0)
    assert "s3cret" not in repr(users["eve"].run("a"))


def test_ignored_wheels_are_uploaded(controlled, users):
    files = {".hidden/a.whl": "", ".hidden/r.txt": "-r more.txt", ".hidden/more.txt": ".hidden/a.whl  # mine\nnumpy"}
    write_files(Path.cwd(), {**files, "../outside.whl": ""})
    run = users["ann"].submit({**SPEC, "environment": {"packages": ["-r .hidden/r.txt"]}})
    assert all(Path(controlled.queue.get(run).cwd, name).exists() for name in files)
    Path("train.json").write_text(json.dumps({**SPEC, "environment": {"packages": ["../outside.whl"]}}))
    assert invoke("submit", "train.json") == (2, Mentions("outside.whl"))


@pytest.mark.parametrize("words", ["list", "list --where status=done", "show a", "resume a", "report a", "logs a"])
def test_a_revoked_user_and_a_broken_access_file_get_the_real_error(controlled, users, tmp_path, words):
    controlled.client.dismiss("ann")
    code, output = invoke(*words.split())
    assert (code, "token" in output) == (2, True)
    (tmp_path / "ann.json").unlink()
    code, output = invoke(*words.split())
    assert (code, "ann.json" in output) == (2, True)


def test_resuming_the_run_of_another_user_is_refused_as_such(controlled, users):
    users["ben"].submit(SPEC, name="b")
    code, output = invoke("resume", "b")
    assert (code, "ben" in output) == (2, True)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("address", "cluster.example"),
        ("token", "a\nb"),
        ("certificate", "-----BEGIN CERTIFICATE-----\nMIIB"),
        ("certificate", make_certificate(SERVER_NAME)[1].decode()),
    ],
    ids=["address", "token", "truncated", "foreign"],
)
def test_a_damaged_field_is_not_blamed_on_the_controller(users, tmp_path, field, value):
    structs.replace(Access.read(tmp_path / "ann.json"), **{field: value}).write(tmp_path / "ann.json")
    with pytest.raises(AccessFileInvalid, match=field):
        Client().runs()


def test_commands_that_execute_a_task_are_for_its_owner(controlled, users):
    users["ann"].submit(SPEC, name="a")
    with pytest.raises(Refused, match="waiting"):
        users["ann"].download("a", "model")
    start(controlled, "a", "done")
    start(controlled, "a.1-train", "done", parent="a")
    for user in ("ben", "eve"):
        for command in ("replay", "export", "track sync", "stacks", "steer"):
            for run in ("a", "a.1"):
                with pytest.raises(Refused, match="permission"):
                    users[user].execute(command, [run], (), None, print)
    for command, options in (("run", ()), ("list", ["--state=/"])):
        with pytest.raises(Refused, match="does not support"):
            users["ann"].execute(command, (), options, None, print)
    for run in ("../a", "controller", "--help"):
        with pytest.raises(NotSubmitted):
            users["ann"].download(run, "model")


def replace_command(monkeypatch, code):
    monkeypatch.setattr(remote_command_service, "make_python_command", lambda *_: [sys.executable, "-c", code])
    return remote_command_service.CommandService._slots._taken


def test_a_hanging_command_is_killed_and_frees_its_slot(users, monkeypatch):
    held, errors = replace_command(monkeypatch, "import time; time.sleep(600)"), []
    monkeypatch.setattr(remote_command_service, "TIME_LIMIT_S", 0.0)
    monkeypatch.setattr(remote_command_service, "POLL_S", 0.01)
    assert users["ann"].execute("list", (), (), None, lambda _, error: errors.append(error)) == 1
    assert b"time limit" in b"".join(errors)
    wait_until(lambda: not held)


def test_a_client_that_stops_reading_loses_its_slot(users, monkeypatch):
    held = replace_command(monkeypatch, "while True: print('x' * 100_000)")
    monkeypatch.setattr(remote_command_service, "STALL_S", 0.2)
    with pytest.raises(Refused, match="CANCELLED"):
        users["ann"].execute("list", (), (), None, lambda *_: wait_until(lambda: not held))


def test_one_user_cannot_hold_every_slot_for_code():
    slots = remote_command_service._Slots()
    with slots.hold("ann", True) as first, slots.hold("ann", True) as second, slots.hold("ben", True) as other:
        assert (first, second, other) == (True, False, True)


def test_unused_packages_are_removed_after_a_day(controlled, users, monkeypatch):
    queue, folder = controlled.queue, controlled.queue.folder / "packages"
    monkeypatch.setattr(uploaded_code_store, "CLAIM_S", 0.0)
    for run, code in (("a", "superseded"), ("a", "current"), ("unlisted", "of another queue")):
        Path("task.py").write_text(code)
        users["ann"].submit(SPEC, name=run)
        if code != "current":
            start(controlled, run, "failed")
    with queue.remove_on_success("unlisted"):
        Path("task.py").write_text("refused")
    with pytest.raises(Refused, match="code"):
        users["ann"].submit(SPEC, name="a")
    uploaded_code_store.Packages(folder).take("0" * 64, 9, 0, b"half")
    before, sweep = sorted(folder.iterdir()), PackageSweep(queue)
    sweep.enforce(time.time())
    assert sorted(folder.iterdir()) == before
    sweep.enforce(time.time() + 2 * DAY_S)
    assert sorted(file.read_text() for file in folder.glob("*/task.py")) == ["current", "of another queue"]
    assert len({path.stem for path in folder.iterdir()}) == 2


def test_a_deletion_spares_the_package_of_a_submission_in_progress(controlled, users, monkeypatch):
    users["ann"].submit(SPEC, name="a")
    controlled.queue.change("a", status="failed")
    os.utime(Path(controlled.queue.get("a").cwd).with_suffix(".claim"), (0, 0))
    add = controlled.queue.add
    monkeypatch.setattr(controlled.queue, "add", lambda entry: (users["ann"].delete("a"), add(entry)))
    users["ben"].submit(SPEC, name="b")
    assert [Path(entry.cwd, "task.py").exists() for entry in controlled.queue.list_all()] == [True]


@pytest.mark.slow
def test_files_and_lists_come_from_the_controller(controlled, users):
    for run, user in (("abc", "ann"), ("queued", "ben")):
        users[user].submit(SPEC, name=run)
    files = start(controlled, "abc", "done")
    assert (users["eve"].download("ab", "new/model") / "model.safetensors").read_bytes() == WEIGHTS
    assert invoke("download", "last", "new/model") == (2, Mentions("new/model … exists"))
    assert invoke("bundle", "last", "--to", "mine.tar.gz")[0] == 0
    with tarfile.open("mine.tar.gz") as bundle:
        assert "abc/spec.json" in bundle.getnames()
    for condition, runs in (("status=waiting", {"queued"}), ("train.workers=1", {"abc", "queued"})):
        output = invoke("list", "--where", condition)[1]
        assert {run for run in ("abc", "queued") if run in output} == runs
    files.model.write_bytes(b"changed")
    with pytest.raises(Refused, match="SHA-256"):
        users["ann"].download("abc", "damaged")
    assert not Path("damaged").exists()


@pytest.mark.parametrize("name", ["model.safetensors", "../outside"])
def test_an_incomplete_transfer_leaves_nothing(tmp_path, name):
    with pytest.raises(TransferFailed):
        receive_output([pb.ExecuteResponse(file=name, data=b"half")], tmp_path / "model", lambda *output: None)
    assert not [*tmp_path.iterdir()]


@pytest.mark.parametrize(
    ("url", "variables"),
    [
        ("postgresql+psycopg://u:p%40ss@h/d", {"DB_PASSWORD": "p@ss", "OTHER_URL": "postgresql://u:p%40ss@h/other"}),
        ("postgresql+psycopg://u@h/d", {"PGPASSWORD": "p@ss"}),
        ("postgresql+psycopg://h/d?password=p%40ss", {"DSN": "host=h password=p@ss"}),
    ],
)
def test_the_database_password_leaves_the_environment(monkeypatch, url, variables):
    variables = {**variables, "RIPIENO_DATABASE": url}
    for name, value in {**variables, "UNRELATED": "pass"}.items():
        monkeypatch.setenv(name, value)
    assert "p%40ss" in take_database_password(url)
    assert (os.environ.keys() & variables.keys(), os.environ["UNRELATED"]) == (set(), "pass")


@pytest.mark.parametrize("rest", ["/queue?host={}&password=s3cret", "u:s3cret/queue"])
def test_database_errors_do_not_show_the_password(tmp_path, rest):
    pytest.importorskip("psycopg")
    with pytest.raises((QueueUnusable, DatabaseInvalid)) as raised:
        Queue(tmp_path, f"postgresql+psycopg://{rest.format(tmp_path)}")
    assert "s3cret" not in str(raised.value)
