"""The collective exchange on testbed hosts with real Ray nodes."""

from __future__ import annotations

import json
from collections import defaultdict
from pathlib import Path

import pytest

from benchmarks.multi_node.engine_program import RUN
from benchmarks.multi_node.launch import Cluster, Job
from benchmarks.multi_node.training_monitor import Training, slow_down
from benchmarks.testbed import Host, Hosts, find_missing_requirement
from benchmarks.testbed.ray_cluster import ROOT
from tests.support.weight_hashing_task import HASHES

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.alone,
    pytest.mark.soak,
    pytest.mark.timeout(900),
    pytest.mark.skipif(bool(find_missing_requirement()), reason=find_missing_requirement()),
]

JOB = Job(hosts=3, parameters=20_000, compute_s=0.5, gradients=1200)
OVERRIDES = [
    "task=tests.support.weight_hashing_task:Hashing",
    "train.workers={min: 2, max: 4}",
    "train.exchange=collective",
]


def locate_hashes(host: Host) -> Path:
    return host.locate(host.environment["TMPDIR"]) / HASHES


def read_hashes(host: Host) -> list[str]:
    """Return the hashes of a host's passes but each process's first, which warms up before it has the run's weights."""
    by_process = defaultdict(list)
    for line in locate_hashes(host).read_text().split("\n")[:-1] if locate_hashes(host).exists() else ():
        process, digest = line.split()
        by_process[process].append(digest)
    return [digest for digests in by_process.values() for digest in digests[1:]]


def wait_for_work(training: Training, host: Host) -> None:
    """Wait until a host has computed on three further versions of the weights."""
    before = len(set(read_hashes(host)))
    training.wait_until(lambda: len(set(read_hashes(host))) >= before + 3, f"gradients of {host.name}")


def wait_for_return(cluster: Cluster, training: Training, host: Host) -> None:
    """On a busy machine a host can be away so long that Ray ends its node, which is then started again."""

    def has_node() -> bool:
        return host in [each for each, _ in training.find_processes("raylet")]

    training.wait_until(lambda: training.steps[-1].workers == 4 or not has_node(), f"the return of {host.name}")
    if not has_node():
        host.kill()
        cluster.start_nodes(4)
    wait_for_work(training, host)


def test_all_hosts_and_a_replay_have_the_same_weights_through_every_kind_of_fault() -> None:
    with Hosts(5, 1e9) as hosts, (cluster := Cluster(hosts)).run_ripieno(JOB, OVERRIDES) as training:
        training.wait_for_workers(3)
        cluster.start_nodes(4)
        training.wait_for_workers(4)
        wait_for_work(training, hosts[4])

        victim = training.choose_victim()
        slow_down(victim, 5)
        training.wait_until(
            lambda: all(step.gradients < 4 for step in training.steps[-5:]), "steps without a straggler"
        )
        wait_for_work(training, victim)
        slow_down(victim, 1)

        for fault, repair in ((victim.freeze, victim.thaw), (victim.partition, victim.heal)):
            fault()
            training.wait_for_workers(3)
            repair()
            wait_for_return(cluster, training, victim)

        victim.kill()
        training.wait_for_workers(3)
        for host in hosts:
            slow_down(host, 0)
        training.wait_until(lambda: training.leader.returncode == 0, "the end of the run", 400)
        assert sum(step.gradients for step in training.steps) >= JOB.gradients

        locate_hashes(hosts[0]).unlink(missing_ok=True)
        report = hosts.folder / "replay.json"
        replay = hosts[0].start(["ripieno", "replay", RUN, "--state", training.folder, "--json"], log=report, cwd=ROOT)
        assert replay.wait() == 0, report.read_text()
        replayed = json.loads(report.read_text().splitlines()[-1])
        assert replayed["weights_sha256"] == replayed["journalled_sha256"] != ""

        versions = set(locate_hashes(hosts[0]).read_text().split()[1::2])
        assert len(versions) == len(training.steps)
        for host in list(hosts)[1:]:
            assert set(read_hashes(host)) <= versions, f"{host.name} computed on weights that the replay never had"
