"""Thirty runs of three users, while everything they depend on is killed in a seeded order."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import cycle, islice
from pathlib import Path
from random import Random
from typing import Any

import pytest
import ray

from ripieno.cluster.launchers import connect_to_ray
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.journal.records import Ended, Started
from ripieno.orchestrator.engine.storage.run_folder import RunFolder, get_shared_memory_path
from ripieno.orchestrator.runs.client.controller_client import Client
from ripieno.orchestrator.runs.client.run_status import Status
from tests.controller.test_controller_e2e import ANNS_RUNS, BENS_RUNS, SPEC
from tests.support.blocking_task import write_blocking_task
from tests.support.controller_deployment import CPUS, PATIENCE_S, eventually, start_deployment
from tests.support.postgresql import find_programs

pytestmark = pytest.mark.e2e


SHARES = {"ann": 1, "ben": 2, "eve": 3}
RUNS = 10  # per user
NODES = 3


def specs() -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Return one user's specs: all verbs and gangs of two sizes, a third of them tracked."""
    verbs = [*ANNS_RUNS.items(), *BENS_RUNS.items(), ("wide", {"train": {**SPEC["train"], "workers": 3}})]
    for number, (name, verb) in enumerate(islice(cycle(verbs), RUNS)):
        tracking = {"enabled": number % 3 == 0}
        yield f"{name}-{number}", {**SPEC, "tracking": tracking, "train": None, "schedule": {"retries": 9}, **verb}


@pytest.mark.soak
@pytest.mark.timeout(2 * PATIENCE_S)
@pytest.mark.skipif(find_programs() is None, reason="needs PostgreSQL")
@pytest.mark.parametrize("seed", [0, 1])
def test_thirty_runs_end_once_whatever_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    hold, runs = write_blocking_task(tmp_path), list[str]()
    with start_deployment(tmp_path, SHARES, monkeypatch) as deployment:
        deployment.start_controller()  # the cluster has no CPUs yet
        queue = Queue(tmp_path / "runs", deployment.database.url)
        for name, spec in specs():
            for user in SHARES:
                monkeypatch.setenv("LOGNAME", user)
                runs.append(Client().submit(spec, name=f"{user}-{name}"))
        deployment.kill_controller()
        deployment.start_nodes(NODES)
        for _ in range(3):  # two of them will be killed
            deployment.start_controller()

        def count_faults() -> Counter[str]:
            going_on = [entry for entry in queue.open() if entry.status is Status.RUNNING]
            return sum((Counter({entry.user: entry.size(entry.workers)}) for entry in going_on), Counter())

        eventually(lambda: count_faults() == SHARES)
        hold.unlink()
        faults = [deployment.kill_controller, deployment.kill_controller, deployment.kill_node, deployment.kill_head]
        faults += [deployment.kill_mlflow, deployment.kill_database]
        Random(seed).shuffle(faults)
        for number, fault in enumerate(faults, start=1):
            left = len(runs) * (len(faults) + 1 - number) // (len(faults) + 1)
            eventually(lambda left=left: len(queue.open()) <= left)  # type: ignore[misc]
            fault()

        eventually(lambda: not queue.open())
        for run in runs:
            entry, files = queue.get(run), RunFolder(tmp_path / "runs" / run)
            assert entry.status is Status.DONE, f"{run}: {entry.why}"
            records = Counter(map(type, JournalReader(files.journal, run).records()))
            assert (records[Started], records[Ended]) == (1, 1)
        eventually(lambda: not deployment.runs())
        memory = [get_shared_memory_path(tmp_path / "runs" / run) for run in runs]
        assert not [left for own in memory for left in own.parent.glob(f"*{own.name}*")]
        with connect_to_ray(deployment.ray.address):
            eventually(lambda: ray.available_resources().get("CPU") == NODES * CPUS)
