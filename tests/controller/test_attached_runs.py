"""Runs whose engine is a script's process, through the real service and scheduling pass, and elastic searches."""

import json
import time
from functools import partial

import pytest
from msgspec import structs

from ripieno import Client
from ripieno.orchestrator.controller import attached_runs
from ripieno.orchestrator.controller.admission_control import AdmissionRules
from ripieno.orchestrator.controller.autoscaling import Autoscaling, count_missing_workers
from ripieno.orchestrator.controller.grpc_service import ServiceSettings, serve_rpcs
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.controller.usage_and_quotas import Limits
from ripieno.orchestrator.runs.client.credentials_file import FILE, Access
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.orchestrator.runs.client.script_access import ScriptConnection, make_script_token
from ripieno.orchestrator.runs.from_python import script_call_identity
from ripieno.orchestrator.runtime.models.trial_checkpoints import find_search
from ripieno.orchestrator.search.trials.objective_pickling import dump_bytes
from ripieno.orchestrator.spec import Spec
from ripieno.protos import controller_pb2 as pb
from tests.controller.test_node_placement import COMMAND, NodeCluster


def make_search(gpu=1, objective="a:b"):
    search = {"objective": objective, "metric": "loss", "space": {"x": {"choice": [1, 2]}}}
    return {"search": {**search, "workers": {"min": 1, "max": 8}}, "resources": {"per_worker": {"gpu": gpu}}}


@pytest.fixture
def cluster(tmp_path):
    cluster = NodeCluster(Queue(tmp_path), 2, 2)
    cluster.now_s = time.time()
    cluster.file = cluster.queue.folder / FILE
    rules = AdmissionRules({"CPU": 16, "GPU": 4}, largest_node={"CPU": 8, "GPU": 2})
    with serve_rpcs(
        cluster.queue, cluster.heartbeats, ServiceSettings("127.0.0.1:0", rules, is_local=False), cluster.file
    ):
        cluster.client = Client(tmp_path)
        yield cluster


class Script:
    def __init__(self, cluster, name="script", gpu=0):
        cluster.submit_spec(name, **COMMAND, resources={"per_worker": {"gpu": gpu}})
        cluster.queue.change(name, user="ann", account="lab", priority=3)
        cluster.settle()
        access = Access.read(cluster.file)
        self.token = make_script_token(access.token, name, cluster.queue.get(name).submitted_s)
        self._connection = ScriptConnection(cluster.file, structs.replace(access, token=self.token))

    def attach(self, spec, folder="/runs/a"):
        return self._connection.attach(pb.AttachRequest(spec=json.dumps(spec).encode(), folder=folder))

    def beat(self, run, **fields):
        return self._connection.beat(pb.AttachedProgress(run=run, **fields))


@pytest.mark.parametrize(
    ("held", "each", "quota", "borrowed", "granted"),
    [(0, 1, 3, 0, 3), (1, 1, 1, 1, 0), (1, 0.5, 2, 2, 2), (1, 2, 4, 0, 1)],
)
@pytest.mark.slow
def test_a_script_and_its_search_fill_the_quota_together(cluster, held, each, quota, borrowed, granted):
    cluster.client.set_policy({"default": {"gpus": quota}})
    script = Script(cluster, gpu=held)
    entry = script.attach(make_search(each))
    cluster.settle()
    assert (entry.borrowed, script.beat(entry.run).workers) == (borrowed, granted)
    listed = cluster.client.run(entry.run)
    assert (listed.status, listed.user, listed.parent, listed.priority) == ("running", "ann", "script", 3)


@pytest.mark.parametrize(
    ("held", "each", "quota", "cause"), [(0, 2, 1, "quota of lab"), (0, 3, 4, "one node"), (1, 2, 2, "holds")]
)
def test_a_trial_that_could_never_start_is_refused(cluster, held, each, quota, cause):
    cluster.client.set_policy({"default": {"gpus": quota}})
    with pytest.raises(Refused, match=cause):
        Script(cluster, gpu=held).attach(make_search(each))
    assert len(cluster.client.runs()) == 1


def test_the_token_of_a_script_serves_only_its_own_runs_while_it_runs(cluster):
    script = Script(cluster)
    run = script.attach(make_search()).run
    client = Client(access=cluster.file, token=script.token)
    for call in (client.runs, partial(client.cancel, run), partial(client.beat, pb.Progress(run=run))):
        with pytest.raises(Refused, match="permission"):
            call()
    with pytest.raises(Refused, match="project"):
        script.attach({**make_search(), "schedule": {"project": "other"}})
    with pytest.raises(Refused, match="this script"):
        Script(cluster, "other").beat(run)
    cluster.engines.ended("script", "failed")
    cluster.settle()
    assert (cluster.queue.get(run).status, cluster.queue.get(run).placement.slots) == ("failed", ())
    with pytest.raises(Refused, match="token"):
        script.beat(run)


def test_a_scripts_search_is_found_outside_the_state_folder_by_either_name(cluster, tmp_path):
    script = Script(cluster)
    search = tmp_path / "results" / "sweep" / "search"
    for folder, spec in ((search, make_search()), (tmp_path / "script", COMMAND)):
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "spec.json").write_text(json.dumps(spec))
    run = script.attach(make_search(), str(search)).run
    (tmp_path / "script" / "script_runs" / "refused").write_text("/runs/refused")
    assert [find_search(tmp_path, name).path for name in ("script", run)] == [search, search]


def test_a_silent_script_loses_its_slots_until_it_responds(cluster):
    script = Script(cluster)
    run = script.attach(make_search()).run
    cluster.settle()
    cluster.settle(attached_runs.SILENCE_S)
    assert (cluster.queue.get(run).status, cluster.queue.get(run).placement.slots) == ("failed", ())
    assert script.beat(run).status == "waiting"
    cluster.settle()
    assert script.beat(run).workers == 4


@pytest.mark.parametrize(("gpus", "searches", "sizes"), [(4, 2, [2, 2]), (1, 2, [1]), (2, 3, [1, 1])])
@pytest.mark.slow
def test_searches_share_a_pool_and_do_not_keep_displacing_each_other(tmp_path, gpus, searches, sizes):
    cluster = NodeCluster(Queue(tmp_path), gpus)
    for minute in range(20):
        if minute < searches:
            cluster.submit_spec(f"search-{minute}", **make_search())
        cluster.settle(61)
    assert [*map(len, cluster.places.values())] == sizes
    assert sum(entry.evictions for entry in cluster.queue.open()) <= 2


@pytest.mark.parametrize("busy", ["a", "b", "c"])
def test_a_search_keeps_only_the_slot_of_its_busy_worker(tmp_path, busy):
    cluster = NodeCluster(Queue(tmp_path), 1, 1, 1)
    cluster.submit_spec("search", **make_search())
    cluster.settle()
    assert cluster.places == {"search": "abc"}
    cluster.engines.beat = partial(cluster.engines.beat, wanted_workers=1, busy_nodes=[busy])
    cluster.settle()
    assert cluster.places == {"search": busy}


@pytest.mark.parametrize(("quota", "limit", "asked"), [(3, 100, 2), (100, 4, 3), (100, 100, 7)])
def test_a_running_search_asks_the_autoscaler_for_workers_within_the_limits(tmp_path, quota, limit, asked):
    cluster = NodeCluster(Queue(tmp_path), 1)
    cluster.submit_spec("search", **make_search())
    cluster.settle()
    (entry,) = cluster.queue.open()
    gangs = {}
    missing = count_missing_workers([entry], Limits(quotas={entry.account: quota}), cluster.heartbeats)
    Autoscaling({"GPU": limit}, gangs.update).serve({"GPU": [entry]}, {"GPU": 1}, (), missing)
    assert [[need.gpu for need in gang] for gang in gangs.values()] == [[1]] * asked


def test_a_restarted_script_that_skips_a_call_finds_the_runs_of_the_others(tmp_path):
    def identify_calls(datasets, time):
        script_call_identity._calls.clear()
        for dataset in datasets:

            class Model: ...

            (file := tmp_path / f"{time}.pkl").write_bytes(dump_bytes(partial(print, Model, dataset)))
            spec = {**make_search(objective=str(file)), "state": f"train_2026-01-01_{time}"}
            yield script_call_identity.identify_call(Spec.model_validate(spec))

    first = [*identify_calls("abb", "10-00-00")]
    assert len(set(first)) == 3
    assert [*identify_calls("bb", "11-30-00")] == first[1:]
