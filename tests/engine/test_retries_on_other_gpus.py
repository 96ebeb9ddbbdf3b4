"""Commands and trials on a Ray cluster with pretended GPUs, of which some are faulty."""

import json
import socket
from collections import Counter
from dataclasses import asdict
from types import SimpleNamespace

import pytest
from pyarrow.feather import read_table
from structlog.testing import capture_logs

from ripieno.cluster.forkserver import FORK_SERVER_ENV
from ripieno.cluster.launchers import RayLauncher
from ripieno.orchestrator.runs.lifecycle.external_program_launch import describe_command_members
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.worker_launch import open_remote_pool
from ripieno.orchestrator.spec import Spec
from tests.support.fork_server import get_fork_server
from tests.support.ray_cluster import NODE, start_ray_cluster

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.filterwarnings("ignore")]  # Ray's own
soak = pytest.mark.soak

ECC = "CUDA error: uncorrectable ECC error encountered"
ILLEGAL = "CUDA error: an illegal memory access was encountered"

SCRIPT = """
import json, os, sys, time
from pathlib import Path

def score(config):
    x = config["x"]
    place = os.environ["TEST_NODE"] + os.environ.get("CUDA_VISIBLE_DEVICES", "")
    with open("places", "a") as file:
        file.write(place + "\\n")
    first = Path("places").read_text().split()[0]
    if {fails}:
        raise RuntimeError({error!r})
    return {{"loss": abs(x - 5)}}

if __name__ == "__main__":
    print("RIPIENO_METRICS", json.dumps(score({{"x": int(sys.argv[1])}})))
"""
COMMAND = ["python", "script.py", "0"]


@pytest.fixture(scope="module")
def cluster():
    """Yield a cluster with the nodes a and b, of two GPUs each."""
    with start_ray_cluster(0) as cluster, pytest.MonkeyPatch.context() as patch:
        names = {}
        for name in "ab":
            patch.setenv("TEST_NODE", name)
            node = cluster.add_node(**{**NODE, "num_gpus": 2}, num_cpus=4, labels={"name": name})
            names[node.node_id] = name
        yield SimpleNamespace(address=cluster.address, names=names)


@pytest.fixture
def run(cluster, tmp_path, monkeypatch):
    """Return a function that runs a section whose script raises `error` where the expression `fails` is true."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))
    pools = []

    def describe(*arguments):
        return describe_command_members(*arguments, bool)

    def open_pool(started, spec, values):
        launcher = RayLauncher(cluster.address, get_fork_server())
        pools.append(open_remote_pool(started, spec, values, launcher, describe=describe))
        return pools[-1]

    def run(fails, error, needs=None, **section):
        (tmp_path / "script.py").write_text(SCRIPT.format(fails=fails, error=error))
        spec = {"resources": {"per_worker": needs or {"gpu": 1}}, "tracking": {"enabled": False}, **section}
        with capture_logs() as logs:
            outcome = start(Spec.model_validate(spec), open_pool=open_pool)
        return SimpleNamespace(
            outcome=outcome,
            places=(tmp_path / "places").read_text().split(),
            attempts=[(item.outcome, cluster.names[item.node_id] + item.gpus) for item in pools[-1].attempts],
            alerts=list(pools[-1].alerts),
            events=Counter(entry["event"] for entry in logs),
        )

    return run


def make_search(**options):
    program = {"shared_files": ["places"]} if "command" in options else {"objective": "script:score"}
    space = {"x": {"choice": list(range(8))}}
    return {**program, "metric": "loss", "method": "grid", "workers": 2, "space": space, **options}


def count_statuses(ran):
    return Counter(read_table(ran.outcome.folder / "results/trials.arrow")["status"].to_pylist())


@pytest.mark.parametrize("args", [COMMAND, pytest.param(["torchrun", "script.py", "0"], marks=soak)], ids=str)
def test_a_command_without_retries_leaves_a_faulty_node(run, args):
    ran = run("place[0] == first[0]", ECC, command=args)
    assert ran.outcome.outcome == "done", ran.outcome.reason
    assert ran.attempts == [("hardware", ran.places[0])]
    assert len(ran.places) == 2


@soak
def test_only_the_faulty_node_of_a_gang_is_blamed(run):
    ran = run("place == first", ECC, command={"args": COMMAND, "workers": 2})
    assert ran.outcome.outcome == "done", ran.outcome.reason
    assert [outcome for outcome, _ in ran.attempts] == ["hardware"]
    assert ran.attempts[0][1] == ran.places[0]


@soak
def test_a_command_that_fails_everywhere_uses_its_retries_and_keeps_no_gpu_retired(run):
    ran = run("True", ILLEGAL, command={"args": COMMAND, "retries": 1})
    assert ran.outcome.outcome == "failed"
    assert len(ran.places) == 4
    assert len(set(ran.places[:3])) == 3
    assert ran.events["device_retired"] == ran.events["device_reinstated"] == 2


def test_a_command_without_another_gpu_fails_and_names_its_place(run):
    ran = run("True", ECC, {"gpu": 2, "labels": {"name": "a"}}, command={"args": COMMAND, "processes": 1})
    assert ran.attempts == [("hardware", "a0,1")]
    assert all(part in ran.outcome.reason for part in (ECC, "0,1", socket.gethostname()))


@soak
def test_an_alert_is_withdrawn_when_output_resumes(run):
    script = "until [ -d runs/*/stacks ]; do sleep 0.1; done; for i in $(seq 40); do echo; sleep 0.1; done; : > places"
    alert, withdrawal, *_ = run("False", "", command={"args": ["sh", "-c", script], "silence_s": 2}).alerts
    assert alert
    assert not withdrawal


def test_an_ordinary_retry_moves_to_another_node(run):
    ran = run("place[0] == first[0]", "no data", command={"args": COMMAND, "retries": 1})
    assert (ran.outcome.outcome, len(ran.places)) == ("done", 2)
    assert ran.attempts == [("error", ran.places[0])]
    assert not ran.events["device_retired"]


@soak
def test_running_out_of_memory_gets_no_free_retry_and_blames_no_node(run):
    ran = run("True", "CUDA error: out of memory", command=COMMAND)
    assert ran.outcome.outcome == "failed"
    assert len(ran.places) == 1
    assert not ran.attempts


@pytest.mark.parametrize(
    ("needs", "options"),
    [
        (None, {}),
        pytest.param(None, {"workers": 1}, marks=soak),
        pytest.param(None, {"command": ["python", "script.py", "{x}"]}, marks=soak),
        ({"gpu": 2, "cpu": 2, "labels": {"name": "a"}}, {"workers": 1, "trial_resources": {"gpu": 1}}),
    ],
    ids=str,
)
def test_a_faulty_gpu_costs_a_search_one_attempt_and_no_trial(run, needs, options):
    ran = run("place == first", ECC, needs, search=make_search(**options))
    assert count_statuses(ran) == {"done": 8}
    assert [outcome for outcome, _ in ran.attempts] == ["hardware"]
    assert ran.attempts[0][1] == ran.places[0]


@soak
@pytest.mark.parametrize(("error", "workers"), [(ECC, 3), (ILLEGAL, 4)])
def test_a_node_whose_gpus_all_fail_costs_no_trial(run, error, workers):
    ran = run("place[0] == first[0]", error, search=make_search(workers=workers))
    assert count_statuses(ran) == {"done": 8}


@pytest.mark.parametrize("error", [ECC, pytest.param(ILLEGAL, marks=soak)])
def test_a_trial_that_fails_everywhere_gives_its_gpus_back(run, error):
    # The second bad trial can end only after it has run on the GPU that the first had retired.
    ran = run("x in (0, 7)", error, {"gpu": 1, "labels": {"name": "a"}}, search=make_search(workers=1))
    assert count_statuses(ran) == {"done": 6, "failed": 2}
    assert ran.events["device_retired"] == ran.events["device_reinstated"] == 2
