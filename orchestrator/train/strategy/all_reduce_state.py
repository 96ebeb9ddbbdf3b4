"""The state of the collective exchange between event batches."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from msgspec import Struct, field

from ripieno._shared.pass_sizes import PASS_SIZES
from ripieno._shared.warning_kinds import WarningText
from ripieno.orchestrator.engine.core.messages import LEASE, NONE, Ref, Result, make_resident_ref
from ripieno.orchestrator.train.strategy.step_times import StepTimes

BLOCKING = ("connect", "transfer", "measure_link", "reduce", LEASE)
"""The kinds of batches whose members wait for each other."""

WARNINGS = 100

UNKNOWN_CHECKSUM = -1.0
"""Stands for the checksum of a finished step that the members have not compared."""


class Answer(Struct):
    """A successful result within a batch."""

    work_id: int
    worker: str
    metrics: dict[str, float]


class Batch(Struct, rename={"in_flight": "out"}):
    """Work items of one kind that were dispatched together. The next batch waits until all of them have ended."""

    kind: str
    started_s: float
    in_flight: dict[int, str] = {}  # work id -> worker
    answers: list[Answer] = []
    failed: bool = False
    aborted: bool = False  # the remaining members were told to stop


class Members(Struct):
    """The members of the process group, and the workers that are joining it."""

    hosts: dict[str, str] = {}  # member -> its host, in order of rank
    holders: dict[str, None] = {}  # workers whose replica is current, possibly including one that missed heartbeats
    joining: dict[str, str] = {}  # worker -> host; asked to join, not answered yet
    waiting: dict[str, str] = {}  # worker -> host; answered, to be admitted
    excluded: dict[str, float] = {}  # worker -> when it may try again
    machine: dict[str, float] = {}  # properties of the first member's machine, which later ones must match
    machine_of: str = ""
    mismatches: dict[str, int] = {}  # worker -> steps in a row after which its checksum was wrong
    tied: list[float] = []  # checksums without a majority, until a new step gives all members the same one
    generation: int = 0  # generation of the process group
    connected: bool = False
    connect_s: float = 0.0  # the longest time that forming a group has taken
    measurements_due: int = 0  # remaining measurements of the links between hosts
    link_rates: dict[str, float] = {}  # host -> best bytes per second from the host before it in the ring
    probe_bytes: int = 0  # size of the next measurement, once a link is suspect


class Contribution(Struct):
    """A counted gradient and how to recompute it.

    Attributes:
        id: Id of the counted work item; orders the gradients of a step.
        owner: The worker that computed it first. With local steps, it used that worker's inner optimizer.
        worker: The worker that holds it now, as the output of `work_id`; "" if none does.
    """

    id: int
    owner: str
    kind: str
    params: dict[str, Any]
    has_inner: bool
    samples: float = 0.0
    weight: float = 0.0
    computed_s: float = 0.0
    worker: str = ""
    work_id: int = 0


class LoggedStep(Struct):
    """A step since the last snapshot. `params` are those of the optimizer step; None until it is committed."""

    contributions: list[Contribution]
    params: dict[str, Any] | None = None
    checksum: float | None = None
    errors: int = 0  # attempts in which a hook or the optimizer raised an exception
    blocks: list[int] = []  # a leased step has these and `gradient` in place of contributions, until it is repeated
    gradient: dict[str, Any] = {}  # the parameters that its gradients share
    pass_sizes: dict[int, dict[str, int]] = {}  # of the blocks that were divided for lack of memory

    def describe_gradients(self, per_epoch: int) -> list[dict[str, Any]]:
        """Return the parameters of a leased step's gradients."""
        return [
            {**self.gradient, "epoch": block // per_epoch, "block": block % per_epoch, "chance": block}
            | ({PASS_SIZES: self.pass_sizes[block]} if block in self.pass_sizes else {})
            for block in self.blocks
        ]

    def name_outputs(self, weights: Ref) -> dict[str, Ref]:
        """Return the step's outputs, all of which the replica's weights stand for."""
        averages = {"ema", "lawa"} & (self.params or {}).keys()
        return dict.fromkeys(("weights", "optimizer", "mean", *(["average"] if averages else [])), weights)


class Lease(Struct):
    """The engine's record of the current lease, and of the earlier ones of its process group."""

    supported: bool = False  # the workers are processes that can train without the engine
    generation: int = 0
    taken: int = 0  # steps of that generation
    started_s: float = 0.0
    steps: dict[str, int] = {}  # member -> steps that it has taken
    report: bytes = b""
    reported_by: int = 0  # work id
    failures: list[Result] = []
    differs: bool = False  # a vote has found different weights
    busy: list[str] = []  # members that were left computing a dropped gradient
    step_errors: dict[int, int] = {}  # the latest step whose optimizer raised an exception -> how often
    failed_in: int = 0  # the generation of the latest such exception
    checkpoints: dict[int, int] = {}  # work id -> step, of checkpoints that are being uploaded
    lost_checkpoint: bool = False  # such an upload has failed, so training waits for the next one
    cancelled: bool = False
    reads_late_from: int = 0  # the first step from which a lease may have READS_LATE


class InnerState(Struct):
    """An inner optimizer's state, and the worker it is resident on; "" if the engine has it."""

    ref: Ref
    worker: str = ""


class Snapshot(Struct, rename={"in_flight": "out"}):
    """The values from which a replica can be loaded.

    While the snapshot is being taken, `steps` is the number of log entries that it replaces.
    """

    inputs: dict[str, Ref] = {}
    inner: dict[str, Ref] = {}  # by owner
    in_flight: dict[int, int] = {}  # work id -> number of its shard
    steps: int = 0
    started_s: float = 0.0


class Exchange(StepTimes, Struct, rename={"requested": "asked"}):
    """The current replica is `snapshot` plus the first `applied` steps of `log`."""

    path: str = ""  # "collective", "central" after a fallback, or "" while `auto` has had no reason to switch
    alone: bool = False  # the only worker holds the model, and the aggregator stays idle
    members: Members = field(default_factory=Members)
    batch: Batch | None = None
    snapshot: Snapshot = field(default_factory=Snapshot)
    next_snapshot: Snapshot | None = None
    snapshot_due_s: float = 0.0
    log: list[LoggedStep] = []
    applied: int = 0
    weights: Ref = NONE  # this and `rest` are the resident values that represent the replica
    rest: Ref = NONE
    inner: dict[str, InnerState] = {}  # by owner
    distributing: bool = False  # the replica was loaded, and not all members have it yet
    unverified: bool = False  # the checksums after the latest step have not been compared
    reduced: bool = False  # all members hold the mean of the next step
    requested: dict[int, str] = {}  # work id -> worker that holds or is computing that gradient of the current replica
    lost: list[Contribution] = []  # gradients of the open fixed-batch round whose workers were lost
    failures: int = 0  # failed batches since the last step, not counting lost workers
    now_s: float = 0.0
    gradient_s: dict[str, float] = {}  # member -> duration of its latest gradient
    gradient_bytes: float = 0.0
    reduce_s: list[float] = []  # all-reduce durations of the latest steps
    round_started_s: float = 0.0
    quorum_met_s: float = 0.0
    backward_s: list[float] = []  # backward time of this step's counted workers after they reported
    stalled: list[str] = []  # members that get no more work in this step of a fixed global batch
    warnings: list[WarningText] = []
    lease: Lease = field(default_factory=Lease)

    @property
    def is_active(self) -> bool:
        """True if the run uses the all-reduce."""
        return self.path == "collective"

    @property
    def is_current(self) -> bool:
        """True if the replicas have all steps of the log, and none is being loaded."""
        return self.applied == len(self.log) and not self.distributing

    def warn(self, message: WarningText) -> None:
        if message not in self.warnings[-1:]:
            self.warnings[:] = [*self.warnings, message][-WARNINGS:]

    @property
    def replica_inputs(self) -> dict[str, Ref]:
        """The inputs from which a replay gets the current replica."""
        return {"weights": self.weights, "state": self.rest}

    def refs(self) -> Iterator[Ref]:
        """Yield the references that may still be used."""
        yield from (self.weights, self.rest, *(inner.ref for inner in self.inner.values()))
        for answer in self.batch.answers if self.batch and self.batch.kind == "step" else ():
            yield from (make_resident_ref(answer.work_id, "weights"), make_resident_ref(answer.work_id, "state"))
        if self.lease.report:
            yield from (make_resident_ref(self.lease.reported_by, part) for part in ("weights", "state"))
        for snapshot in filter(None, (self.snapshot, self.next_snapshot)):
            yield from (*snapshot.inputs.values(), *snapshot.inner.values())
        for contribution in self.log[self.applied].contributions if self.applied < len(self.log) else ():
            if contribution.worker:
                yield from (
                    make_resident_ref(contribution.work_id, "gradient"),
                    make_resident_ref(contribution.work_id, "inner"),
                )
