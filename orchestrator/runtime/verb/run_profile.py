"""A verb's description of a run for the controller: its processes, how they scale, and what starts and stops cost."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from ripieno.orchestrator.runtime.verb.unsaved_work import UnsavedWork, WorkInFlight
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.shared_sections import PerWorker

if TYPE_CHECKING:
    from ripieno.cluster.launchers import ResourceRequest


class Processes(NamedTuple):
    """The processes of one stage.

    Attributes:
        per_worker, worker: The resources of a worker in all, and on each of its `hosts`.
        least, most: Numbers of workers on the cluster. A federation of real sites has none.
        fewest: Workers with which it goes on after it has lost nodes.
        aggregator_cpu: 0 without an aggregator.
        placement: See `resources.placement`.
        bundles: Everything that it needs to start. Each bundle must fit on one node.
    """

    per_worker: PerWorker
    worker: ResourceRequest
    hosts: int
    least: int
    most: int
    fewest: int
    aggregator_cpu: float
    placement: str
    bundles: Sequence[ResourceRequest]


class RunProfile(NamedTuple):
    """All that the controller knows about a kind of run. The defaults describe a Task.

    Attributes:
        stages: From `Verb.processes`. Empty if the run's spec cannot be read.
        scaling: The run cannot tell how much work is left, and its speed is taken to be its workers to this power.
            None if its speed is measured.
        gathers: Its workers exchange gradients and can move, so it is faster on fewer nodes.
        has_independent_workers: Each worker has work of its own, which is lost with it. The run can start with fewer.
        requests_nodes: It has work for further workers, so an autoscaler should add nodes for them.
        uses_workers: False if its engine does the work.
        load_s: The time that a start takes after its workers are ready.
        stop_s: The time that a stop is expected to take.
        saves_on_stop: A stop loses next to no work. Otherwise it loses all that the engine does not report as saved.
        is_resume_certain: False if the controller cannot check that, as when the user's code loads the checkpoint.
        make_meter: Creates the engine's measure of the work that a stop would lose now.
        loses, remedy: For users: what a preemption loses, and how to avoid that.
    """

    stages: Sequence[Processes] = ()
    scaling: float | None = None
    gathers: bool = False
    has_independent_workers: bool = False
    requests_nodes: bool = False
    uses_workers: bool = True
    load_s: float = 0.0
    stop_s: float = 30.0
    saves_on_stop: bool = True
    is_resume_certain: bool = True
    make_meter: Callable[[], UnsavedWork] = WorkInFlight
    loses: str = "only the work in progress and the time to start again"
    remedy: str = ""

    @property
    def placement(self) -> str:
        return self.stages[0].placement if self.stages else "pack"


def describe_processes(spec: Spec) -> Processes:
    """Return the processes that a stage's `workers` and `resources` ask for."""
    # This imports Ray, which a client may lack.
    from ripieno.orchestrator.runtime.workers.resource_reservations import (
        AGGREGATOR_NEEDS,
        count_worker_hosts,
        get_worker_resources,
        list_initial_resources,
    )

    section = spec.section
    return Processes(
        per_worker=spec.resources.per_worker,
        worker=get_worker_resources(spec),
        hosts=count_worker_hosts(spec),
        least=0 if spec.served else section.initial_worker_count,
        most=0 if spec.served else section.max_worker_count,
        fewest=section.min_worker_count,
        aggregator_cpu=AGGREGATOR_NEEDS.cpu if spec.has_aggregator else 0.0,
        placement=spec.resources.placement,
        bundles=list_initial_resources(spec),
    )


def build_task_profile(spec: Spec) -> RunProfile:
    """Return the profile of a verb whose work items are short, and journaled when they end."""
    return RunProfile()
