"""Runs that wait for others, and submissions of several specs: the real service and queue, with simulated engines."""

import json
import random
import time

import pytest

from ripieno.orchestrator.cli.temporary_controller import delete_without_controller
from ripieno.orchestrator.cli.watch_command import find_halted, follow_table
from ripieno.orchestrator.controller.admin_settings import TeamPolicy, save_setting
from ripieno.orchestrator.controller.run_queue import Attachment, Queue
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.orchestrator.runs.client.run_status import Status
from ripieno.orchestrator.runs.client.submission import label_files
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import SpecInvalid
from tests.cli.test_run_listing import DONE, append, make
from tests.controller.test_controller import HOUR_S, Cluster
from tests.controller.test_deletion import store
from tests.support.user_projects import write_files

COMMAND = {"command": ["true"]}
TRAIN = {"task": "tests.support.digits_task:Digits", "train": {"workers": 1}}
SEARCH = {"workers": 1, "space": {"optimizer.lr": {"log": [0.01, 1.0]}}}


@pytest.fixture(autouse=True)
def _in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def after(*parents):
    return {**COMMAND, "schedule": {"after": parents}}


def test_a_child_holds_nothing_and_starts_once_its_failed_parent_is_resumed_and_done(controlled):
    client = controlled.client
    cluster = Cluster(controlled.queue, policy="fifo")
    client.submit(COMMAND, name="parent")
    urgent = ["schedule.priority=9", "resources.per_worker.cpu=4", "schedule.max_wait_h=1"]
    client.submit(COMMAND, name="child", after=["parent"], overrides=urgent)
    client.submit(COMMAND, name="grandchild", after=["last"])
    client.submit(COMMAND, name="other")
    cluster.look(time.time())
    assert {*cluster.engines.running} == {"parent", "other"}
    assert not cluster.engines.stop_requested
    assert not find_halted(client, ["grandchild"])

    later_s = time.time() + 2 * HOUR_S
    cluster.engines.ended("parent", "failed")
    cluster.engines.ended("other", "done")
    cluster.look(later_s)
    child = client.run("child")
    assert (child.status, child.after) == ("waiting", ("parent",))
    assert "failed" in child.why
    assert find_halted(client, ["grandchild"]) == {"parent", "child", "grandchild"}

    client.resume("parent")
    cluster.look(later_s + 1)
    cluster.engines.ended("parent", "done")
    cluster.look(later_s + 2)
    assert {*cluster.engines.running} == {"child"}
    assert client.run("child").waited_s == 0


def test_a_watch_names_a_parent_that_has_ended_since_the_controllers_last_pass(controlled):
    client = controlled.client
    client.submit(COMMAND, name="parent")
    client.submit(COMMAND, name="child", after=["parent"])
    Cluster(controlled.queue).look(time.time())
    controlled.queue.change("parent", status=Status.FAILED)
    assert "failed" not in client.run("child").why

    parent, child = follow_table(client, ["parent", "child"])
    assert (parent.status, child.status) == ("failed", "waiting")
    assert "failed" in child.why


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_no_run_starts_before_its_parents_through_failures_and_new_controllers(controlled, seed):
    rng = random.Random(seed)
    parents = {str(n): [str(other) for other in range(n) if rng.random() < 0.3] for n in range(10)}
    specs = {label: after(*parents[label]) for label in rng.sample([*parents], len(parents))}
    names = controlled.client.submit_all(specs, name="g", local_checks=False)
    cluster = Cluster(controlled.queue)
    engines = cluster.engines
    done = set()
    for step in range(200):
        if rng.random() < 0.2:
            cluster = Cluster(Queue(controlled.queue.state), engines=engines)
        cluster.look(time.time() + step)
        for run in [*engines.running]:
            assert done >= {f"g-{label}" for label in parents[run.removeprefix("g-")]}
            outcome = rng.choice(["done", "done", "failed", "interrupted"])
            engines.ended(run, outcome)
            done |= {run} if outcome == "done" else set()
        if done == {*names}:
            break
        rng.choice([controlled.client.pause, controlled.client.cancel])(rng.choice(names))
        for run in rng.sample(names, 6):
            controlled.client.resume(run)
    assert done == {*names}


@pytest.mark.parametrize(
    "keys",
    [
        {"train": {"workers": 1, "start": "run:parent"}},
        {"train": {"workers": 1, "start": "run:parent.2-train"}},
        {"train": {"workers": 1, "continues": "parent"}},
        {"train": {"workers": 1}, "previous": "run:parent"},
        {"merge": {"sources": ["search:parent/top:3"], "base": "start:parent"}},
        {"search": {**SEARCH, "start_from": "parent"}},
        {"predict": {"workers": 1, "start": "run:parent"}},
        {"train": {"workers": 1}, "then": [{"merge": {"sources": ["run:parent", "run:child.1-train"]}}]},
    ],
    ids=str,
)
@pytest.mark.slow
def test_a_spec_waits_for_the_queued_run_that_it_names(controlled, keys):
    controlled.client.submit({**TRAIN, "then": [{"train": {"workers": 1}}]}, name="parent", local_checks=False)
    controlled.client.submit({"task": TRAIN["task"], **keys}, name="child")
    assert controlled.client.run("child").after == ("parent",)


def test_a_model_that_a_stopped_run_has_saved_is_used_without_waiting(controlled):
    controlled.client.submit(TRAIN, name="parent", local_checks=False)
    controlled.queue.change("parent", status="failed")
    RunFolder(store(controlled.queue.state, "parent")).model.touch()
    child = controlled.client.submit(TRAIN, overrides=["train.start=run:parent"], local_checks=False)
    assert not controlled.client.run(child).is_blocked


def test_a_parent_that_was_finished_without_the_controller_releases_its_child(controlled):
    parent, child = controlled.client.submit_all({"parent": COMMAND, "child": after("parent")})
    controlled.queue.change(parent, status="failed")
    append(RunFolder(make(controlled.queue.state, parent, started_s=0.0)), DONE)
    cluster = Cluster(controlled.queue)
    cluster.look(time.time())
    assert cluster.engines.started == [child]


def test_runs_that_a_temporary_controller_paused_can_be_deleted(controlled):
    parent, child = controlled.client.submit_all({"parent": COMMAND, "child": after("parent")})
    controlled.client.pause(parent)
    controlled.client.pause(child)
    controlled.goes()
    assert child in delete_without_controller(controlled.queue.state, [parent], check_registry=False)[parent]
    assert not delete_without_controller(controlled.queue.state, [parent, child], check_registry=False)
    assert not controlled.queue.list_all()


def test_a_merge_waits_for_the_search_that_a_script_started(controlled):
    controlled.client.submit(COMMAND, name="sweep")
    controlled.queue.change("sweep", attachment=Attachment("script", "/elsewhere", "1"))
    child = controlled.client.submit({"task": TRAIN["task"], "merge": {"sources": ["search:sweep/top:2"]}})
    assert controlled.client.run(child).after == ("sweep",)
    with pytest.raises(Refused, match="wait for script"):
        controlled.client.submit(after("sweep"))


def test_a_merge_of_the_best_so_far_does_not_wait_for_a_search_that_has_started(controlled):
    def submit(**keys):
        spec = {"task": TRAIN["task"], "merge": {"sources": ["search:sweep/top:2"], **keys}}
        return controlled.client.run(controlled.client.submit(spec, local_checks=False))

    controlled.client.submit({"task": TRAIN["task"], "search": SEARCH}, name="sweep", local_checks=False)
    with pytest.raises(Refused, match="so_far"):
        submit(so_far=True)
    store(controlled.queue.state, "sweep")
    assert submit(so_far=True).after == ()
    assert submit().after == ("sweep",)


def test_users_text_that_looks_like_a_reference_is_kept(controlled):
    spec = {"command": ["echo", "run:a"], "tracking": {"tags": {"start": "run:a", "extends": "a"}}}
    _, name = controlled.client.submit_all({"a": COMMAND, "b": spec})
    run = controlled.client.run(name)
    assert run.after == ()
    assert run.spec["tracking"]["tags"] == spec["tracking"]["tags"]
    assert run.spec["command"]["args"] == spec["command"]


@pytest.mark.parametrize(
    ("bad", "error", "cause"),
    [
        (after("c"), Refused, "cycle.*g-bad"),
        (after("bad"), Refused, "cycle.*g-bad"),
        (after("typo"), Refused, "typo.*not exist"),
        (after("dropped"), Refused, "dropped.*cancelled"),
        (after("../up"), SpecInvalid, r"schedule\.after"),
        (after("last"), SpecInvalid, "last"),
        ({**TRAIN, "train": {"workers": 0}}, SpecInvalid, r"train\.workers"),
        ({**COMMAND, "resources": {"per_worker": {"cpu": 64}}}, Refused, "g-bad.*64"),
        ({"task": "absent:Task", "merge": {"sources": ["run:a", "run:b"]}}, SpecInvalid, "absent"),
        ({"task": TRAIN["task"], "merge": {"sources": ["run:a", "run:typo"]}}, SpecInvalid, "typo"),
    ],
)
@pytest.mark.slow
def test_one_bad_spec_among_four_queues_none(controlled, bad, error, cause):
    controlled.client.submit(COMMAND, name="dropped")
    controlled.queue.change("dropped", status="cancelled")
    with pytest.raises(error, match=cause):
        controlled.client.submit_all({"a": COMMAND, "b": after("a"), "c": after("bad"), "bad": bad}, name="g")
    assert not controlled.client.runs()


def test_the_limit_of_unfinished_runs_counts_the_whole_submission(controlled):
    save_setting(controlled.queue, TeamPolicy.model_validate({"default": {"max_queued": 2}}))
    with pytest.raises(Refused, match="limit of 2"):
        controlled.client.submit_all(dict.fromkeys("abc", COMMAND))
    assert not controlled.client.runs()


def test_a_parent_is_kept_for_a_waiting_child_and_missed_by_a_resumed_one(controlled):
    client = controlled.client
    cluster = Cluster(controlled.queue)
    parent, child = client.submit_all({"parent": COMMAND, "child": after("parent")})
    client.cancel(parent)
    cluster.look(time.time())
    assert "cancelled" in client.run(child).why
    assert child in client.delete(parent)[parent]
    client.cancel(child)
    cluster.look(time.time())
    assert not client.delete(parent)
    client.resume(child)
    cluster.look(time.time())
    assert client.run(child).status == "failed"
    assert "deleted" in client.run(child).why
    with pytest.raises(Refused, match="cycle"):
        client.submit(after(child), name=parent)


def test_a_parent_outside_the_queue_must_be_done_and_readable(controlled, monkeypatch):
    folder = make(controlled.queue.state, "own", started_s=0.0)
    with pytest.raises(Refused, match=r"own.*stopped"):
        controlled.client.submit(after("own"))
    with pytest.raises(SpecInvalid, match=r"own.*stopped"):
        check(after("own"))
    append(RunFolder(folder), DONE)
    check(after("own"))
    child = controlled.client.submit(after("own"))
    cluster = Cluster(controlled.queue)
    cluster.look(time.time())
    assert cluster.engines.started == [child]
    monkeypatch.setattr("os.access", lambda path, _: path != folder)  # root can read any folder
    with pytest.raises(Refused, match=r"own.*permission"):
        controlled.client.submit(after("own"))


def test_files_of_one_name_are_told_apart_by_their_folders():
    assert [*label_files(["x/a/train.yaml", "x/b/train.yaml", "my spec.json"])] == ["a-train", "b-train", "my-spec"]
    with pytest.raises(BadInput, match=r"train\.json"):
        label_files(["train.yaml", "train.json"])


@pytest.mark.slow
def test_each_spec_is_checked_with_the_modules_of_its_own_folder(controlled, tmp_path):
    for name in "AB":
        code = f"from tests.support.digits_task import Digits\nclass {name}(Digits): pass"
        spec = json.dumps({**TRAIN, "task": f"same_name:{name}"})
        write_files(tmp_path / name, {"same_name.py": code, "train.json": spec})
    assert controlled.client.submit_all(["A/train.json", "B/train.json"], name="g") == ["g-A-train", "g-B-train"]
