"""The team's policy and maintenance, changed while the controller runs; usage, users and the audit log."""

from __future__ import annotations

import json
import time

import pytest
import yaml
from msgspec import structs

from ripieno.orchestrator.controller.admin_settings import parse_policy
from ripieno.orchestrator.controller.admission_control import AdmissionRules
from ripieno.orchestrator.controller.resource_request import compute_run_resources
from ripieno.orchestrator.controller.run_transitions import STOP_GRACE_S
from ripieno.orchestrator.controller.usage_and_quotas import Limits
from ripieno.orchestrator.controller.waiting_reasons import EXACT_POSITIONS
from ripieno.orchestrator.runs.client.controller_client import Client
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.orchestrator.runs.client.run_status import DesiredState
from ripieno.orchestrator.spec import Spec
from tests.cli.test_commands import ripieno
from tests.controller.test_controller import HOUR_S, Cluster, entry
from tests.controller.test_grpc_service import DIGITS
from tests.controller.test_run_isolation import submit
from tests.support.message_assertions import Mentions


@pytest.fixture(autouse=True)
def _in_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def add(queue, run, size=1, kind="CPU", most=1, user="ann", **fields):
    queue.add(structs.replace(entry(run, size, kind, most), **{"user": user, "account": user, **fields}))


def connect(controlled, user, role="submit", **options):
    file = controlled.queue.state.parent / f"{user}.json"
    controlled.client.admit(user, role, **options).write(file)
    return Client(access=file)


def read_json(*words):
    code, output, error = ripieno(*words, "--json")
    assert code == 0, error
    return [json.loads(line) for line in output.splitlines()]


def test_account_limits_override_flags_which_override_defaults():
    policy = {"default": {"cpus": 1, "gpus": 1, "share": 2}, "accounts": {"ann": {"gpus": None}, "ben": {"cpus": 7}}}
    limits = Limits(quotas={"ann": 3}, policy=parse_policy(json.dumps(policy)))
    found = [(limits.get(name).cpus, limits.get(name).gpus, limits.get(name).share) for name in ("ann", "ben", "eve")]
    assert found == [(3, None, 2), (7, 1, 2), (1, 1, 2)]


def test_quotas_change_between_passes_and_a_lower_one_ends_no_run(controlled):
    queue, cluster = controlled.queue, Cluster(controlled.queue, {"CPU": 9, "GPU": 9})
    for run, size, kind in (("c1", 1, "CPU"), ("c2", 1, "CPU"), ("g1", 2, "GPU"), ("g2", 3, "GPU")):
        add(queue, run, size, kind)
    controlled.client.set_policy({"default": {"cpus": 1, "gpus": 2}})
    cluster.look(1.0)
    assert cluster.engines.started == ["c1", "g1"]
    controlled.client.set_policy({"default": {"cpus": 0, "gpus": 0}})
    cluster.look(100.0)
    assert [run.status for run in queue.open()] == ["running", "waiting", "running", "waiting"]
    assert "quota of ann is 0" in queue.get("g2").why
    controlled.client.set_policy({"default": {"cpus": 1}, "accounts": {"ann": {"gpus": 5}}})
    cluster.look(101.0)
    assert cluster.engines.started == ["c1", "g1", "g2"]


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("default: {gpu: 1}", "default.gpu"),
        ("accounts: {ann: {gpus: -1}}", "accounts.ann.gpus"),
        ("default: {share: .nan}", "default.share"),
        ("webhooks: {a: {url: 'file:///x'}}", "webhooks.a.url"),
        ("default: {}\ndefault: {}", "twice"),
        ("[", "team.yaml"),
        ("", "the file"),
    ],
)
def test_an_invalid_policy_is_refused_and_the_old_one_stays(controlled, tmp_path, text, named):
    (tmp_path / "team.yaml").write_text("default: {gpus: 4}")
    assert ripieno("controller", "policy", "team.yaml")[0] == 0
    (tmp_path / "team.yaml").write_text(text)
    code, _, error = ripieno("controller", "policy", "team.yaml")
    assert (code, named in error) == (2, True), error
    assert yaml.safe_load(ripieno("controller", "policy")[1]) == {"default": {"gpus": 4}}


@pytest.mark.parametrize(
    ("schedule", "refused"),
    [
        ({"priority": 3}, "priority 3.* 2"),
        ({"preemptible": False}, "2 CPUs.*guaranteed 1"),
        ({"max_run_h": 5}, "max_run_h is 5.* 4"),
        ({"notify": ["http://127.0.0.1:9"]}, "notify.*none"),
    ],
)
def test_a_schedule_beyond_the_policy_is_refused(controlled, schedule, refused):
    controlled.client.set_policy(
        {"default": {"max_priority": 2, "guaranteed_cpus": 1, "max_run_h": 4, "max_queued": 1}}
    )
    with pytest.raises(Refused, match=refused):
        submit(controlled.client, "a", {**DIGITS, "schedule": schedule})
    for _ in range(2):
        submit(controlled.client, "a", {**DIGITS, "schedule": {"priority": 2, "max_run_h": 4}})
    with pytest.raises(Refused, match="1 unfinished"):
        submit(controlled.client, "b")


@pytest.mark.parametrize("status", ["failed", "cancelled"])
def test_resuming_an_ended_run_needs_space_in_the_queue(controlled, status):
    controlled.client.set_policy({"default": {"max_queued": 1}})
    add(controlled.queue, "ended", status=status)
    add(controlled.queue, "paused", status="paused")
    with pytest.raises(Refused, match="1 unfinished"):
        controlled.client.resume("ended")
    controlled.client.resume("paused")
    controlled.queue.change("paused", status="done")
    assert controlled.client.resume("ended").status == "waiting"


@pytest.mark.parametrize(("cause", "status"), [("cancel", "cancelled"), ("limit", "failed"), ("drain", "waiting")])
def test_an_engine_that_does_not_stop_is_killed(controlled, cause, status):
    queue, cluster = controlled.queue, Cluster(controlled.queue)
    add(queue, "a")
    cluster.look(1.0)
    {
        "cancel": lambda: controlled.client.cancel("a"),
        "limit": lambda: controlled.client.set_policy({"default": {"max_run_h": 1}}),
        "drain": lambda: controlled.client.set_maintenance("drain"),
    }[cause]()
    for after_s in (0, STOP_GRACE_S - 1):
        cluster.look(2 * HOUR_S + after_s)
        assert (queue.get("a").status, [*cluster.engines.running]) == ("stopping", ["a"])
    for after_s in (1, 2):
        cluster.look(2 * HOUR_S + STOP_GRACE_S + after_s)
    assert (queue.get("a").status, queue.get("a").deaths, cluster.engines.running) == (status, 0, {})


def test_only_operators_go_beyond_the_priority_limit_or_administer(controlled):
    controlled.client.set_policy(
        {"default": {"max_priority": 2}, "webhooks": {"chat": {"url": "http://127.0.0.1/key"}}}
    )
    add(controlled.queue, "a")
    ann = connect(controlled, "ann")
    with pytest.raises(Refused, match="priority 3"):
        ann.priority("a", 3)
    assert (ann.priority("a", 2).priority, controlled.client.priority("a", 9).priority) == (2, 9)
    for call in (ann.users, ann.audit, lambda: ann.set_policy({}), lambda: ann.set_maintenance("hold")):
        with pytest.raises(Refused, match="operate"):
            call()
    assert ann.policy()["webhooks"] == {"chat": {}}
    assert "/key" not in str(controlled.client.audit())


def test_non_preemptible_runs_stay_within_the_guarantee(controlled):
    queue, cluster = controlled.queue, Cluster(controlled.queue, {"CPU": 3})
    controlled.client.set_policy({"default": {"guaranteed_cpus": 2}})
    for run in "abc":
        add(queue, run, preemptible=False)
    add(queue, "d")
    cluster.look(1.0)
    assert (cluster.engines.started, "guarantee" in queue.get("c").why) == (["a", "b", "d"], True)
    controlled.client.set_policy({"default": {"guaranteed_cpus": 1}})
    add(queue, "urgent", 2, user="ben", priority=1)
    cluster.look(HOUR_S)
    assert cluster.engines.stop_requested == {"b", "d"}


def test_the_time_limit_counts_time_with_resources_and_restarts_on_resume(controlled):
    queue, cluster = controlled.queue, Cluster(controlled.queue)
    controlled.client.set_policy({"default": {"max_run_h": 2}})
    add(queue, "a")
    add(queue, "short", spec={"schedule": {"max_run_h": 0.5}})

    def look(hour):
        for _ in range(2):
            cluster.look(hour * HOUR_S)
            for run in cluster.engines.stop_requested & cluster.engines.running.keys():
                cluster.engines.ended(run, "interrupted")

    look(0)
    queue.set_desired_state("a", DesiredState.PAUSE, 0.0)
    look(1)
    assert [queue.get(run).status for run in ("a", "short")] == ["paused", "failed"]
    queue.set_desired_state("a", DesiredState.RUN, 0.0)
    for hour, status in ((10, "running"), (10.9, "running"), (11, "failed")):
        look(hour)
        assert queue.get("a").status == status
    assert "2 h" in queue.get("a").why
    queue.set_desired_state("a", DesiredState.RUN, 0.0)
    look(12)
    look(13.9)
    assert queue.get("a").status == "running"


def test_memory_capacity_limits_starts_and_growth_by_priority(queue):
    cluster = Cluster(queue, {"CPU": 9}, memory_gb={"CPU": 100.0})
    add(queue, "big", memory_each=60.0)
    add(queue, "waits", memory_each=60.0)
    add(queue, "elastic", most=9, memory_each=15.0)
    for now_s in (1.0, 10.0, 20.0, 30.0):
        cluster.look(now_s)
    assert (cluster.engines.workers, "60 GB" in queue.get("waits").why) == ({"big": 1, "elastic": 2}, True)
    queue.change("waits", priority=1)
    cluster.look(100.0)
    assert (cluster.engines.stop_requested, queue.get("waits").status) == ({"big"}, "waiting")
    cluster.engines.ended("big", "interrupted")
    cluster.look(101.0)
    assert queue.get("waits").status == "running"


@pytest.mark.parametrize(("workers", "memory_gb", "refused"), [(1, 70, "70 GB.*one node"), (3, 50, "150 GB.*128")])
def test_more_memory_than_exists_is_refused(workers, memory_gb, refused):
    spec = {"task": "a:B", "train": {"workers": workers}, "resources": {"per_worker": {"memory_gb": memory_gb}}}
    rules = AdmissionRules({"CPU": 9}, memory_gb={"CPU": 128.0}, node_memory_gb={"CPU": 64.0})
    for more in ({}, {"then": [{"train": {"workers": 1}}]}):
        with pytest.raises(Refused, match=refused):
            rules.admit_run("a:B", compute_run_resources(Spec.model_validate(spec | more)), "ann")


def test_hold_starts_nothing_and_drain_requeues_every_run(controlled):
    queue, cluster = controlled.queue, Cluster(controlled.queue, {"CPU": 2})
    add(queue, "a", preemptible=False)
    cluster.look(1.0)
    assert ripieno("controller", "hold", "--reason", "new drivers")[0] == 0
    add(queue, "b", 2, priority=9)
    cluster = Cluster(queue, {"CPU": 2}, engines=cluster.engines)  # the hold outlives a failover
    cluster.look(HOUR_S)
    assert (queue.get("a").status, "new drivers" in queue.get("b").why) == ("running", True)
    assert ripieno("controller", "drain", "--detach")[0] == 0
    cluster.look(HOUR_S + 1)
    assert cluster.engines.stop_requested == {"a"}
    cluster.engines.ended("a", "interrupted")
    cluster.look(HOUR_S + 2)
    assert [(run.status, run.deaths) for run in queue.open()] == [("waiting", 0)] * 2
    queue.set_desired_state("b", DesiredState.CANCEL, 0.0)
    assert ripieno("controller", "release")[0] == 0
    cluster.look(HOUR_S + 3)
    assert cluster.engines.started == ["a", "a"]


def test_usage_is_clipped_to_the_period_and_survives_deletion(controlled):
    queue, cluster, now_s = controlled.queue, Cluster(controlled.queue, {"CPU": 4, "GPU": 4}), time.time()
    add(queue, "old", 2, "GPU", account="vision")
    add(queue, "live", 3)
    add(queue, "bens", 1, "GPU", user="ben", account="vision")
    cluster.look(now_s - 30 * HOUR_S)
    cluster.engines.ended("old", "done")
    cluster.look(now_s - 20 * HOUR_S)
    assert controlled.client.delete("old") == {}
    rows = {(row["user"], row["project"]): row for row in read_json("usage")}
    assert rows["ann", "vision"]["gpu_hours"] == pytest.approx(20)
    assert (rows["ann", ""]["cpu_hours"], rows["ann", ""]["cpus"]) == (pytest.approx(90, abs=0.1), 3)
    vision, _ = read_json("usage", "--by", "project", "--days", "1")
    assert (vision["project"], vision["gpu_hours"], vision["gpus"]) == ("vision", pytest.approx(8 + 24, abs=0.1), 1)
    assert ripieno("usage", "--days", "nan") == (2, "", Mentions("period … nan"))


def test_access_expires_and_users_are_listed(controlled):
    ann = connect(controlled, "ann", projects=["vision"], expires_days=1)
    ben = connect(controlled, "ben", "view", expires_days=1e-12)
    assert ann.runs() == []
    with pytest.raises(Refused, match="ben expired"):
        ben.runs()
    first, second = read_json("controller", "users")
    assert (first["user"], first["projects"], second["role"]) == ("ann", ["vision"], "view")
    assert first["expires_s"] == pytest.approx(time.time() + 24 * HOUR_S, abs=600)
    for words, cause in (
        (["eve", "--expires", "0"], "expires … 0"),
        (["a\nb"], "name"),
        (["x" * 201], "200"),
        (["nobody", "--revoke"], "nobody"),
    ):
        assert ripieno("access", *words) == (2, "", Mentions(cause))


def test_the_audit_log_names_each_action(controlled):
    ann = connect(controlled, "ann")
    add(controlled.queue, "a")
    ann.pause("a"), ann.resume("a"), ann.priority("a", 4), ann.cancel("a"), ann.delete("a")
    controlled.client.dismiss("ann")
    entries = read_json("controller", "audit", "ann")
    actions = ["grant submit", "pause", "resume", "priority 4", "cancel", "delete", "revoke access"]
    assert [one["action"] for one in entries] == actions
    assert [one["action"] for one in entries if one["refused"]] == ["delete"]


def test_a_long_queue_is_truncated_in_listings_and_its_tail_not_rewritten(controlled):
    queue, cluster = controlled.queue, Cluster(controlled.queue, {"CPU": 1})
    for number in range(EXACT_POSITIONS + 5):
        add(queue, str(number), user="ben")
    cluster.look(1.0)
    why = queue.get(str(number)).why
    cluster.engines.ended("0", "done")
    cluster.look(2.0)
    assert queue.get(str(number)).why == why
    add(queue, "mine")
    assert [run.run for run in connect(controlled, "ann").runs(limit=3)] == ["1", "2", "mine"]
