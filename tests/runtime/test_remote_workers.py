"""An engine and its workers on three hosts with separate networks and shared memory, and a network outage."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import pytest

from benchmarks.testbed import Hosts, find_missing_requirement, format_address
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.runs.replay.weight_verification import replay
from tests.support.chaos.fault_injection import count_departures, count_joins, count_results
from tests.support.chaos.faulty_run import FaultyRun
from tests.support.forked_command import Command
from tests.support.remote_worker import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.skipif(bool(find_missing_requirement()), reason=find_missing_requirement())]


class RemoteWorkersRun(FaultyRun):
    """Only the aggregator is launched on the engine's host."""

    host = format_address(0)
    launched = ("aggregator-0",)

    def command(self, *words: str) -> Command:
        return super().command(*words, "--json")  # which logs how each worker joined


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with Hosts(3) as hosts:
        yield hosts


@pytest.mark.soak
def test_a_two_host_worker_takes_the_same_steps_as_on_one_host(hosts: Hosts, tmp_path: Path) -> None:
    place = tmp_path / "place"
    with ExitStack() as stack:

        def command(name: str, argument: str, namespaces: Sequence[str] = ()) -> Command:
            log_file, entry = (
                tmp_path / f"output-{len(list(tmp_path.iterdir()))}",
                f"tests.support.two_host_worker:{name}",
            )
            return stack.enter_context(
                Command(entry, argument, output=log_file, folder=tmp_path, namespaces=namespaces)
            )

        command("start_peer_host", json.dumps([hosts[1].address, str(place)]), hosts[1].list_namespaces("net", "mnt"))
        wait_until(place.exists, within_s=60)
        apart, together = command("work", str(place), hosts[0].list_namespaces("net")), command("work", "")
        assert (apart.wait(300), together.wait(300)) == (0, 0), apart.read_output() + together.read_output()
        assert apart.read_output().splitlines()[-1] == together.read_output().splitlines()[-1] != ""


def test_a_run_across_hosts_survives_a_network_outage(hosts: Hosts, tmp_path: Path) -> None:
    stage = RemoteWorkersRun(tmp_path, "apart")
    stage.namespaces = hosts[0].list_namespaces("net")
    with stage:
        stage.until(lambda: count_joins(stage, "aggregator-0")() == 1)
        for number in (1, 2):
            stage.start_external_worker(f"worker-{number}", hosts[number].list_namespaces("net", "mnt"))
        for number in (1, 2):
            stage.until_more(count_results(stage, f"worker-{number}"), 3)
            assert list(hosts[number].locate("/dev/shm").iterdir()) != [], "each host stores values in its own /dev/shm"

        hosts[2].partition()
        stage.until(lambda: count_departures(stage, "worker-2")() == 1)
        stage.until_more(count_results(stage, "worker-1"), 3)
        hosts[2].heal()
        stage.until(lambda: count_joins(stage, "worker-2")() == 2)
        stage.until_more(count_results(stage, "worker-2"), 3)

        stage.unthrottle()
        assert stage.ended() == 0, stage.read_output()
        for guest in stage.external_workers.values():
            assert guest.wait(60) == 0
        for worker, shares in (("aggregator-0", True), ("worker-1", False), ("worker-2", False)):
            assert any(f"shares_memory={shares} worker={worker}" in line for line in stage.read_output().splitlines())
        outcome = load_outcome(stage.files.path)
        assert outcome is not None
        assert outcome.outcome == "done"
        again = replay(stage.files.path)
        assert again.same
        assert again.weights_sha256 == outcome.weights_sha256 != ""
        assert [list(hosts[number].locate("/dev/shm").iterdir()) for number in (1, 2)] == [[], []]
        assert stage.list_leaks() == []
