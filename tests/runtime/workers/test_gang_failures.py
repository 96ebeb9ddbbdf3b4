"""A gang in which one rank fails or hangs."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import asdict
from pathlib import Path

import pytest

from ripieno.cluster.forkserver import FORK_SERVER_ENV
from ripieno.cluster.peer_host_connections import PEER_HOSTS_ENV
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.engine.core.messages import Ref, Work
from ripieno.orchestrator.engine.tensor_store.shared_memory_store import SharedValues
from ripieno.orchestrator.runtime.workers.local_rank_supervision import GangEnded
from ripieno.orchestrator.runtime.workers.multi_rank_worker import Gang
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings
from ripieno.trainers import Context, run_kind
from tests.support.fork_server import get_fork_server
from tests.support.gpt_task import HangingRank
from tests.support.two_host_worker import simulate_peer_host

TASK = "tests.support.gpt_task:HangingRank"
OPTIMIZER = {"name": "sgd", "lr": 0.1}
PARAMS = {
    "blocks": [[0, 0, 2]],
    "batch_size": 4,
    "stop_after": 2,
    "optimizer": OPTIMIZER,
    "model": {},
    "trainer": {"engine": "ddp", "optimizer": OPTIMIZER},
}


@pytest.fixture
def values(tmp_path: Path) -> Iterator[SharedFolder]:
    with closing(SharedFolder(tmp_path / "values", create=True)) as folder:
        yield folder


@pytest.mark.parametrize(
    ("task", "hosts", "where"),
    [
        (TASK, 1, ""),
        pytest.param(TASK, 2, " on 127.0.0.1", marks=pytest.mark.soak),
        pytest.param("tests.support.gpt_task:HangingUnderNccl", 1, "", marks=pytest.mark.slow),
        pytest.param("tests.support.gpt_task:HangingAfterOvertaking", 1, "", marks=pytest.mark.soak),
    ],
    ids=["one host", "two", "asynchronous collectives", "collectives out of order"],
)
@pytest.mark.slow
def test_a_hanging_rank_is_reported_with_its_source_line(
    values: SharedFolder, monkeypatch: pytest.MonkeyPatch, task: str, hosts: int, where: str
) -> None:
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))
    weights = run_kind("init", {}, {"model": {}}, Context(HangingRank(), seed=1))[0]["weights"]
    SharedValues(values).put(Ref("w"), weights)
    with ExitStack() as stack:
        peer_hosts = [stack.enter_context(simulate_peer_host(get_fork_server(), TASK)) for _ in range(1, hosts)]
        monkeypatch.setenv(PEER_HOSTS_ENV, " ".join(peer_hosts))
        gang = Gang(TaskSettings(task, seed=1, ranks=2), values.path, min_timeout_s=1.0)
        for number in (1, 2):
            gang.execute(Work(number, 0, "local_steps", {"weights": Ref("w")}, PARAMS))
        with pytest.raises(GangEnded, match=rf"process 1{where} .*gpt_task.py.* in loss"):
            gang.execute(Work(3, 0, "local_steps", {"weights": Ref("w")}, PARAMS))
