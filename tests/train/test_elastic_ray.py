"""A run on an elastic Ray cluster grows, loses a node and moves to another, without losing a step."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ripieno.cluster.launchers import Member, RayLauncher, ResourceRequest
from ripieno.cluster.launchers.ray_launcher import PREEMPT_AFTER_S
from ripieno.orchestrator.engine.core.messages import AGGREGATOR, Actions, Cause, Counts, EventBatch, Joined, Left
from ripieno.orchestrator.errors import NoPlace
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume, start
from ripieno.orchestrator.runs.replay.weight_verification import replay
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
from ripieno.orchestrator.runtime.workers.worker_launch import make_ray_pool_opener
from ripieno.orchestrator.spec import Spec
from tests.support.ray_cluster import drain, start_ray_cluster
from tests.support.remote_worker import wait_until

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]  # Ray's own
AGGREGATOR_0, WORKERS = f"{AGGREGATOR}-0", ("worker-0", "worker-1", "worker-2")
FAST_FAILURE_DETECTION = {
    "RAY_health_check_initial_delay_ms": "1000",
    "RAY_health_check_period_ms": "500",
    "RAY_health_check_timeout_ms": "1000",
    "RAY_health_check_failure_threshold": "3",
}


@pytest.fixture
def paced(tmp_path: Path) -> Path:
    """A file that slows gradients down while it exists; see PacedDigits."""
    path = tmp_path / "paced"
    path.touch()
    return path


@pytest.fixture
def cluster(paced: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A head without CPUs that notices a lost node within two seconds."""
    for name, value in {**FAST_FAILURE_DETECTION, "PACED_WHILE": str(paced)}.items():
        monkeypatch.setenv(name, value)
    with start_ray_cluster(cpus=0) as cluster:
        yield cluster


class ActionScript:
    """A script of (condition, action) pairs for a run. Each action runs once its condition holds.

    `rounds` counts the rounds closed since the previous action.
    """

    def __init__(self, acts: list[tuple[Callable[[ActionScript], bool], Callable[[], object]]]) -> None:
        self.acts = acts
        self.rounds = 0
        self.present: set[str] = set()
        self.used: set[str] = set()  # workers whose gradients were used since then
        self.departures: list[Left] = []

    def observe(self, batch: EventBatch, actions: Actions) -> None:
        for event in batch.events:
            if isinstance(event, Joined):
                self.present.add(event.worker)
            elif isinstance(event, Left):
                self.present.discard(event.worker)
                self.departures.append(event)
        self.rounds += len(actions.closed)
        self.used.update(
            completed.result.worker for completed in actions.completed if completed.work.counts is Counts.QUORUM
        )
        if self.acts and self.acts[0][0](self):
            _, act = self.acts.pop(0)
            act()
            self.rounds, self.used = 0, set()


def make_spec(folder: Path, epochs: int) -> Spec:
    return Spec.model_validate(
        {
            "task": "tests.support.digits_task:PacedDigits",
            "train": {
                "workers": {"min": 1, "max": 3},
                "batch_size": 50,
                "quorum": "full",
                "epochs": epochs,
                "evaluate_every": {"epochs": epochs},
            },
            "state": str(folder / "runs"),
            "tracking": {"enabled": False},
        }
    )


@pytest.mark.parametrize("losses", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_a_run_waits_for_capacity_grows_loses_a_node_and_equals_its_replay(
    cluster: Any, paced: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, losses: int
) -> None:
    """When a node is lost the other is full, so required members preempt optional ones.

    Only the last loss is not announced. If Ray then gives the first free CPU to the aggregator, the lost worker does
    not preempt an equivalent one, so any worker may be the one that remains.
    """
    nodes: list[Any] = []
    removals = iter([partial(drain, cluster), partial(cluster.remove_node, allow_graceful=False)][-losses:])
    doomed: list[str] = []  # the members of each node that is lost

    def add_node() -> None:
        nodes.append(cluster.add_node(num_cpus=2, object_store_memory=100 << 20, include_log_monitor=False))

    def grow() -> None:
        doomed.extend(script.present)
        add_node()

    def lose_node() -> None:
        next(removals)(nodes.pop(0))

    def at_minimum(run: ActionScript) -> bool:
        has_moved = sum(left.cause is Cause.LOST_NODE for left in run.departures) == len(doomed)
        return has_moved and AGGREGATOR_0 in run.present and len(run.present) == 2 and run.rounds >= 3

    def at_maximum(run: ActionScript) -> bool:
        return run.used == {*WORKERS}

    on_cluster = make_ray_pool_opener(Prestart(cluster.address))
    with monkeypatch.context() as impatient:
        impatient.setattr("ripieno.orchestrator.runtime.workers.worker_launch.get_wait_limit_s", lambda spec: 0.5)
        with pytest.raises(NoPlace, match=r" 1 s.*`ripieno resume r`"):
            start(make_spec(tmp_path, epochs=20), open_pool=on_cluster, name="r")
    add_node()
    script = ActionScript([*[(at_minimum, grow), (at_maximum, lose_node)] * losses, (at_minimum, paced.unlink)])
    outcome = resume(tmp_path / "runs" / "r", open_pool=on_cluster, observers=[script])
    assert not script.acts, "the run ended before all faults were injected"
    lost = [left for left in script.departures if left.cause is Cause.LOST_NODE]
    assert sorted(left.worker for left in lost) == sorted(doomed)
    preempted = [left.worker for left in script.departures if left not in lost]
    assert {*preempted} <= {"worker-1", "worker-2"}
    assert len(preempted) in (2 * losses - 1, 2 * losses)
    assert outcome.outcome == "done", outcome.reason
    again = replay(outcome.folder)
    assert again.same
    assert again.weights_sha256 == outcome.weights_sha256 != ""


@pytest.mark.soak
def test_an_unplaceable_large_member_does_not_block_a_small_one(cluster: Any, tmp_path: Path) -> None:
    """The large one would fit the other node if that were empty, so Ray keeps trying and grants no other group."""

    def count_starts(name: str) -> int:
        return len(list(tmp_path.glob(f"{name}-*")))

    def add_node(name: str) -> Any:
        return cluster.add_node(
            num_cpus=3, labels={"name": name}, object_store_memory=100 << 20, include_log_monitor=False
        )

    def make_member(name: str, needs: ResourceRequest) -> Member:
        return Member(name, "tests.support.remote_worker:report_start", str(tmp_path / name), needs)

    first, launcher = add_node("first"), RayLauncher(cluster.address)
    lost = [make_member("aggregator", ResourceRequest(0.5)), make_member("worker", ResourceRequest(2.0))]
    try:
        launcher.set_members(lost, Mock())
        add_node("second")
        launcher.set_members([*lost, make_member("survivor", ResourceRequest(2.0, labels={"name": "second"}))], Mock())
        wait_until(lambda: count_starts("aggregator") == count_starts("worker") == count_starts("survivor") == 1)
        cluster.remove_node(first, allow_graceful=False)
        wait_until(lambda: count_starts("aggregator") == 2)
        assert count_starts("worker") == 1
    finally:
        launcher.close()


@pytest.mark.soak
def test_no_healthy_member_is_evicted_to_replace_an_equivalent_one(cluster: Any, tmp_path: Path) -> None:
    def add_node() -> Any:
        return cluster.add_node(num_cpus=2, object_store_memory=100 << 20, include_log_monitor=False)

    entry = "tests.support.remote_worker:report_start"
    needed, spare = (
        Member(name, entry, str(tmp_path / name), ResourceRequest(2.0), needed=name == "a") for name in "ab"
    )
    first, launcher, watcher = add_node(), RayLauncher(cluster.address), Mock()
    try:
        launcher.set_members([needed, spare], watcher)
        add_node()
        wait_until(lambda: len([*tmp_path.glob("[ab]-*")]) == 2)
        cluster.remove_node(first, allow_graceful=False)
        wait_until(lambda: watcher.died.called)
        time.sleep(4 * PREEMPT_AFTER_S)  # an eviction would have come by now
        assert {call.args[0] for call in watcher.died.call_args_list} == {"a"}
    finally:
        launcher.close()
