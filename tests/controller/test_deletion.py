"""`ripieno delete` and retention spare what live runs and registered models need."""

from __future__ import annotations

import json
import os
import shutil
from unittest.mock import patch

import pytest

from ripieno.orchestrator.controller import run_queue
from ripieno.orchestrator.controller.engine_processes import get_log_path
from ripieno.orchestrator.controller.run_deletion import DAY_S, PackageSweep, Retention, delete_runs
from ripieno.orchestrator.engine.journal.lock import JournalLock
from ripieno.orchestrator.engine.storage.run_index import INDEX_FILE
from ripieno.orchestrator.runs import run_deletion
from ripieno.orchestrator.runtime.result_files.run_id_file import save_identity
from tests.cli.test_commands import ripieno
from tests.controller.test_team_policy import add, connect
from tests.support.message_assertions import Mentions


@pytest.fixture(autouse=True)
def _in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def store(state, run, spec=None):
    (state / run / "journal").mkdir(parents=True)
    (state / run / "spec.json").write_text(json.dumps(spec or {}))
    return state / run


def finish(queue, run, spec=None, **fields):
    add(queue, run, spec=spec or {}, status="done", **fields)
    return store(queue.state, run, spec)


@pytest.mark.parametrize(
    "spec",
    [
        {"train": {"start": "run:base-model"}},
        {"train": {"start": "run:base"}},
        {"train": {"start": "run:last"}},
        {"train": {"continues": "base-model"}},
        {"merge": {"sources": ["hf:a/b", {"path": "search:base-model/top:2"}]}},
        {"then": [{"train": {"start": "start:base-model"}}]},
        {"train": {"start": "link/model.safetensors"}},
        {"command": {"arguments": ["--from=/mnt/runs/base-model/checkpoints"]}},
    ],
)
@pytest.mark.slow
def test_a_run_that_a_queued_run_refers_to_is_kept(controlled, tmp_path, spec):
    folder = finish(controlled.queue, "base-model")
    (tmp_path / "link").symlink_to(folder)
    add(controlled.queue, "next", spec=spec, cwd=str(tmp_path), status="paused")
    code, _, error = ripieno("delete", "base-model")
    assert (code, "next needs it" in error, folder.exists()) == (2, True, True)
    controlled.queue.change("next", status="failed")
    assert (ripieno("delete", "base-model")[0], folder.exists(), controlled.queue.find("base-model")) == (
        0,
        False,
        None,
    )


def test_deleting_a_chain_deletes_its_stages_and_code_is_deleted_with_its_last_run(controlled):
    queue, package = controlled.queue, controlled.queue.folder / "packages" / ("0" * 64)
    package.mkdir(parents=True)
    finish(queue, "chain", {"then": [{}]}, cwd=str(package))
    store(queue.state, "chain.1-train")
    finish(queue, "access", cwd=str(package))
    get_log_path(queue.folder, "chain").touch()
    (queue.state / "data").mkdir()
    add(queue, "data", status="failed")
    assert connect(controlled, "ben").delete("chain").keys() == {"chain"}
    assert controlled.client.delete("chain.1-train", "controller", "..", "cha").keys() == {
        "chain.1-train",
        "controller",
        "..",
        "cha",
    }
    assert connect(controlled, "ann").delete("chain", "data") == {}
    assert sorted(path.name for path in queue.state.iterdir()) == ["access", "controller", "data"]
    assert (package.exists(), get_log_path(queue.folder, "chain").exists()) == (True, False)
    assert (controlled.client.delete("access"), package.exists(), controlled.client.runs(9)) == ({}, False, [])


def test_a_run_named_like_a_stage_is_not_deleted_with_the_chain(queue):
    others = [finish(queue, "chain.1-search", user="ben"), store(queue.state, "chain.2-baseline")]
    finish(queue, "chain", {"train": {}, "then": [{"train": {}}]})
    assert (delete_runs(queue, ["chain"]), [folder.exists() for folder in others]) == ({}, [True, True])
    assert delete_runs(queue, [folder.name for folder in others]) == {}


def test_deleting_a_name_that_is_both_local_and_remote_is_refused(controlled, tmp_path, monkeypatch):
    folders = [finish(controlled.queue, "a"), store(tmp_path / "laptop", "a")]
    connect(controlled, "ann")
    monkeypatch.setenv("RIPIENO_ACCESS", str(tmp_path / "ann.json"))
    assert ripieno("delete", "a", "--state", "laptop") == (2, "", Mentions("laptop"))
    assert [folder.exists() for folder in folders] == [True, True]
    assert (ripieno("delete", "a")[0], [folder.exists() for folder in folders]) == (0, [False, True])


def test_without_a_controller_a_running_run_keeps_its_ancestors(tmp_path):
    state = tmp_path / "runs"
    for run, start in (("a", "x"), ("b", "run:a"), ("c", "run:b"), ("other", "run:a")):
        store(state, run, {"train": {"start": start}})
    lock = JournalLock(state / "c" / "journal")
    lock.fence(0)
    assert ripieno("delete", "a", "b", "c", "other") == (
        1,
        "deleted other\n",
        Mentions("a … c … b … c … c … not ended"),
    )
    lock.release()
    (state / "c" / "journal" / "lock").unlink()
    assert (ripieno("delete", "a", "b", "c")[0], [*state.iterdir()]) == (0, [])


def test_retention_deletes_only_old_runs_that_nothing_needs(controlled):
    queue, retention = controlled.queue, Retention(controlled.queue)
    for run, day in (("old", 1), ("needed", 1), ("recent", 9)):
        finish(queue, run, since_s=day * DAY_S)
    add(queue, "waits", spec={"train": {"start": "run:needed"}})
    retention.enforce(10 * DAY_S)
    assert len(queue.list_all()) == 4
    controlled.client.set_policy({"retention_days": 5})
    retention.enforce(10 * DAY_S)
    assert [entry.run for entry in queue.list_all()] == ["needed", "recent", "waits"]
    assert [(entry.action, entry.about) for entry in controlled.client.audit(1)] == [("delete", "old")]


def test_a_run_is_kept_if_its_registry_cannot_be_checked(queue, tmp_path):
    save_identity(finish(queue, "a"), f"sqlite:///{tmp_path}/moved.db", "id")
    assert "--without-mlflow" in delete_runs(queue, ["a"])["a"]
    assert delete_runs(queue, ["a"], check_registry=False) == {}


@pytest.mark.slow
def test_a_registered_model_keeps_its_run_and_that_runs_base(queue, tmp_path):
    from mlflow import MlflowClient

    uri = f"sqlite:///{tmp_path}/mlflow.db"
    client, ids = MlflowClient(uri, uri), {}
    for run, start in (("base", ""), ("tuned", "run:base"), ("unused", "run:base")):
        ids[run] = client.create_run("0").info.run_id
        save_identity(finish(queue, run, {"train": {"start": start}}), uri, ids[run])
    client.create_registered_model("digits")
    client.create_model_version("digits", f"runs:/{ids['tuned']}/model", ids["tuned"])
    kept = delete_runs(queue, [*ids])
    assert (kept.keys(), all("digits/1" in why for why in kept.values())) == ({"base", "tuned"}, True)


def test_deleting_a_run_reads_no_unrelated_run(queue):
    for name in ("a", "b", "c"):
        finish(queue, name, cwd=str(queue.folder / "packages" / (name * 64)))
    finish(queue, "child", {"train": {"start": "run:a"}})
    PackageSweep(queue).enforce(0.0)
    with (
        patch.object(run_deletion, "_read_run", wraps=run_deletion._read_run) as folders,
        patch.object(run_queue, "_parse_row", wraps=run_queue._parse_row) as rows,
    ):
        assert delete_runs(queue, ["a"]) == {}
    assert {call.args[0].run for call in folders.call_args_list} == {"a", "child"}
    assert {call.args[0][0] for call in rows.call_args_list} == {"a", "child"}


@pytest.mark.parametrize("change", ["requeued", "resumed by hand", "replaced", "registered", "index damaged"])
def test_a_deletion_sees_what_has_changed_since_the_index_was_written(queue, tmp_path, change):
    spec = {"train": {"start": "run:base"}}
    finish(queue, "base")
    child = store(queue.state, "child") if change == "replaced" else finish(queue, "child", spec)
    os.utime(child / "spec.json", (1, 1))
    PackageSweep(queue).enforce(0.0)
    if change == "replaced":
        shutil.rmtree(child)
        store(queue.state, "child", spec)
    elif change == "index damaged":
        (queue.folder / INDEX_FILE).write_bytes(b"{\xff")
    if change == "requeued":
        queue.change("child", status="waiting")
    elif change == "resumed by hand":
        lock = JournalLock(child / "journal")
        lock.fence(0)
        lock.release()
    else:
        save_identity(child, f"sqlite:///{tmp_path}/moved.db", "id")
    assert "child" in delete_runs(queue, ["base"])["base"]
