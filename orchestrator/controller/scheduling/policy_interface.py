"""The inputs and outputs of a scheduling policy. The same inputs always give the same decision."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol, TypeAlias

from msgspec import Struct

Gpus: TypeAlias = Mapping[int, int]
"""Number of GPUs by node index."""

LONG_GPU_S = 16 * 3600.0
"""GPU-seconds of service after which a job counts as long."""


class Job(Struct, frozen=True, gc=False):
    """An unfinished run, as a scheduling policy sees it.

    Attributes:
        id: Unique name.
        user: Owner of the job.
        arrived_s: Submission time.
        sizes: GPU counts that the job can use, ascending. A rigid job has only one.
        speeds: Measured or declared progress per second at each size. Empty if unknown; try the smallest size then.
        left: Remaining progress, in the unit of `speeds`.
        held: GPUs that the job has now.
        changed_s: Time at which it last gained or lost GPUs; None if it never had any.
        served_gpu_s: GPU-seconds received so far.
        long_s: Time at which `served_gpu_s` passed 16 GPU-hours; None if it has not.
        priority: Higher goes first.
        keeps: If set, a running job is never preempted below its smallest size. It is also set while a
            preemption would exceed the job's loss budget.
        served_s: The running time at the smallest size that `served_gpu_s` amounts to.
    """

    id: str
    user: str
    arrived_s: float
    sizes: Sequence[int]
    speeds: Sequence[float]
    left: float
    held: Gpus = {}
    changed_s: float | None = None
    served_gpu_s: float = 0.0
    long_s: float | None = None
    priority: int = 0
    keeps: bool = False
    served_s: float = 0.0

    @property
    def rigid(self) -> bool:
        """True if the job can run at only one size."""
        return len(self.sizes) == 1

    @property
    def left_s(self) -> float:
        """Remaining seconds at the smallest size; infinite while the speed is unknown."""
        return self.left / self.speeds[0] if self.speeds else float("inf")


class State(Struct, frozen=True):
    """A cluster of identical nodes and its unfinished jobs.

    Attributes:
        now_s: Current time.
        nodes: Number of nodes.
        gpus_per_node: GPUs on each node.
        jobs: In arrival order.
        shares: Fair-share weights by user; empty if fair share is off.
        change_s: Seconds of progress that an elastic job loses at each resize.
        usage: The GPUs that each user has held recently, as an average with a half-life of two days.
    """

    now_s: float
    nodes: int
    gpus_per_node: int
    jobs: Sequence[Job]
    shares: Mapping[str, float] = {}
    change_s: float = 30.0
    usage: Mapping[str, float] = {}

    @property
    def gpus(self) -> int:
        """Total number of GPUs."""
        return self.nodes * self.gpus_per_node


class Policy(Protocol):
    """A scheduling policy: a pure function, without clock, state or randomness.

    A policy divides a node pool, which it sees as one node. Ripieno then places the jobs on the real nodes, in the
    order of the policy's answer, and asks again without the jobs that do not fit. A job loses no more to jobs of its
    own priority than its loss budget allows, whatever the answer. Three class attributes are optional:

    - `shares_gpus = True` lets jobs with fractions share a GPU. All GPU counts are then in the largest fraction that
      divides the jobs' sizes. Otherwise, each job is rounded up to whole GPUs.
    - `preempts = True` lets Ripieno preempt jobs of a lower priority that the policy did not name, to free a node.
    - `preempts_equals = True` lets an overdue job preempt jobs of its own priority that can afford it. Such jobs may
      then use the nodes that are reserved for it.
    """

    def place(self, state: State) -> Mapping[str, Gpus]:
        """Decide which GPUs each job has from now on.

        No node may give more GPUs than it has. A rigid job gets its full size or nothing. A job that keeps its size
        keeps its nodes.

        Args:
            state: The cluster and its jobs.

        Returns:
            GPUs by job id. Omitted jobs get none.
        """
