"""Immutable records passed between strategy, quorum, core, pools and journal.

They are NamedTuples because each work item creates several, and a frozen dataclass costs four times as much.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from enum import StrEnum
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, NewType, TypeAlias

from msgspec import Struct

if TYPE_CHECKING:
    Json: TypeAlias = "bool | int | float | str | Sequence[Json] | Mapping[str, Json] | None"
    """A value that can be stored as JSON."""
else:
    Json = Any  # msgspec reads these annotations and does not support recursive aliases

Ref = NewType("Ref", str)
"""The name of an immutable value: `<work id>.<output>`. It is not an address and is never reused."""

NONE = Ref("")
"""No value."""

GIVEN = "given."
"""Prefix of references to the run's inputs: `given.<name>`."""

PREVIOUS = {name: Ref(GIVEN + name) for name in ("previous.model", "previous.table")}
"""The inputs that every work item of a run with `previous` receives, for `Task.previous`."""

ANY = ""
"""No particular worker."""

WORKER, AGGREGATOR = "worker", "aggregator"
"""Roles of workers. Those of role "worker" are offered as idle and counted; any other role is a queue of its own."""

RANK, NODE = "rank", "node"
"""The role of a command's process that uses `ripieno.distributed`, and its label with the worker that started it."""

HOST = "host"
"""The worker label that holds its host name."""

DEVICE = "device"
"""The worker label that holds the name of its GPU. A worker without it computes on the CPU."""

GPUS = "gpus"
"""The label of a worker with GPUs that holds their ids on its host."""

REMOTE = "remote"
"""The label that a pool adds to a worker on another host than the engine's."""

RESIDENT = "resident"
"""Prefix of outputs that stay on workers: the engine never holds, sends or persists them. Also the parameter of a
`gradient` or `local_steps` work item whose weights and outputs are resident."""

TRANSIENT = "transient"
"""Prefix of outputs that are useless once their engine has ended. They are neither persisted nor recomputed."""

LARGE_REPLICA_BYTES = 1 << 25
"""From this size of its weights, the values that a replica was loaded from move from shared memory to storage."""

JOIN, EXPORT = "join", "export"
"""The work items that ask a worker to become a member of the collective exchange, and to upload resident values."""

HOOK_PREFIXES = ("hook/", "sparse/", "watch/")
"""Prefixes of the metrics that step hooks add to the result of a step."""

MOVED_METRIC = "ripieno/"
"""The prefix of a row's second name for a metric that the script logs to MLflow too. MLflow gets only that name."""

LEASE, TERMS, REPORT = "lease", "lease_terms", "lease_report"
"""LEASE is control work in which the members take many steps. The first member's parameter TERMS is a copy of the
strategy's state, and is left out of the decision hash. REPORT is `Result.report` in base64, to repeat the work."""

GRADIENTS_DONE, FASTEST, FAILED_BLOCK = "gradients", "fastest_s", "failed_block"
"""Metrics of a lease: the member's finished gradients, the shortest time of one, and the block of one that failed."""

PREPARE = "prepare"
"""The operation that the core runs once on each new worker, with ids counting down from -1.

It does the one-time setup (loading data, building the model, a first gradient), so that no other work is timed with it.
"""

STOP_AFTER, STEPS = "stop_after", "steps"
"""STOP_AFTER is a parameter of work that returns a partial result when canceled: its step limit, or None. STEPS is the
metric with the number of steps done. Rerunning with that number as STOP_AFTER gives the same result."""

ON_DEVICE, ON_HOST = "on_device", "on_host"
"""ON_DEVICE is a parameter of a server's step that computes on its worker's GPU. The metric ON_HOST says that it lacked
the memory there, so that a rerun must do without the parameter."""

REDOES = "redoes"
"""A parameter of work whose inputs were kept on a worker: the kind and the number of the work items that it repeats on
any other worker. Its timeout includes theirs."""

FIND_PORT, COMMAND, TERMINATE = "find_port", "command", "terminate"
"""Operations of a command's workers. TERMINATE ends the COMMAND with the same parameter `start`."""

FLOWER_ROUND = "flower_round"
"""The operation that lets the server of a Flower project take its next round, with all clients on one worker."""

FLOWER_SERVER, FLOWER_CLIENT = "flower_server", "flower_client"
"""The operations that pass messages to a project's ServerApp and ClientApp. The latter also marks their PREPARE."""

ON_OTHER_GPUS = "on_other_gpus"
"""A parameter of FIND_PORT: the next start is a free retry after a device error, and must not use the same GPUs."""

TRACKING = "tracking"
"""A parameter of COMMAND that only its worker gets: the variables for MLflow."""

CONFIRMED_FAULT = "confirmed_fault"
"""A metric of a failed COMMAND: a check has found its GPUs at fault, so its retry counts toward no limit."""

CAUGHT_ERROR = "caught_error"
"""A metric of work whose output holds an error of user code. The work is repeated if its GPU is at fault."""

REPLACE_RANKS = "replace_ranks"
"""Has a command's worker restart its killed ranks one by one from now on, and kill those in the parameter `kill`."""

REJECT_EXIT = "reject_exit"
"""Makes a COMMAND fail with `message` if the rank with the token `process` exits with 0, without being told to stop."""

ADDRESS = "address"
"""The label of a command's worker with the address at which the other nodes reach it."""

AUTOSAVES = "autosaves"
AUTOSAVE_AGE = "autosave_age_s"
AUTOSAVE_DURATION = "autosave_duration_s"
"""The metrics of a node whose ranks have automatic checkpoints: a mark, the age of the latest one if there is any, and
the time that a stop needs for another if it would write one."""

GRACE = "grace_s"
"""A parameter of work that saves its own state when canceled. An engine that stops cancels it and awaits its result."""

KILLED = "killed"
"""A metric of a COMMAND that was told to stop, and had a rank that did not exit within its grace period."""

OPTIONAL = "optional"
"""A parameter of work that the run can do without, so its failures never end the run."""

WITHHELD = "losses_withheld"
"""The metric that marks a site's DP-SGD update without its losses and its fraction of clipped gradients."""

RETRY = "retry_of"
"""A parameter of quorum work whose data has missed a quorum before: the id of that work. Its round waits for it."""

CHECKPOINT = "checkpoint"
"""The input and output with the files that an objective function saved. It is stored before its result is journaled."""

NO_TIMEOUT_S = 1e9
"""The `Work.timeout_s` of work that may take any time."""

THRESHOLD = "least"
"""A work parameter: the threshold that the metric must reach for the worker to return its outputs."""

RESIDUAL = "residual"
"""The compression residual (error feedback): an output of one work item and an input of the worker's next."""

SEND, RECEIVE, SENT_LATER = "send", "receive", "sent_later"
"""SEND and RECEIVE are operations that only transfer a value from or to a worker. SENT_LATER is a parameter of work
whose outputs stay on the worker until a SEND."""

AUDIT, AUDIT_MACHINE = "audit", "audit_machine"
"""AUDIT is the parameter of work that returns only its gradient's checksum, and the metric with that checksum. Only
checksums with the same metric AUDIT_MACHINE are comparable."""

MISSING_INPUT = "lacked."
"""Prefix of a metric that names an input which the work ran without, because another process held it."""


class Counts(StrEnum):
    """The role of a result in its round."""

    QUORUM = "quorum"  # counted by the quorum
    REQUIRED = "required"  # the round cannot close without it
    ASIDE = "aside"  # passed to the strategy on arrival, e.g. an evaluation
    TRANSFER = "transfer"  # like ASIDE, but it computes nothing, so it says nothing about the worker's health or speed
    EXCHANGE = "exchange"  # control work that keeps its round open; see CONTROL
    BACKGROUND = "background"  # control work that belongs to no round


CONTROL = (Counts.EXCHANGE, Counts.BACKGROUND)
"""Work that runs on a worker's second thread and takes no slot. It is reported at once and never retried."""


def make_resident_ref(work_id: int, output: str) -> Ref:
    """Return the reference of a work item's output that stays on its worker."""
    return Ref(f"{work_id}.{RESIDENT}_{output}")


def is_resident(ref: str) -> bool:
    return f".{RESIDENT}_" in ref


def is_restored(ref: str) -> bool:
    """Return whether a resumed engine must have this value. Workers recompute the resident ones."""
    return not is_resident(ref) and f".{TRANSIENT}_" not in ref


class Late(StrEnum):
    """The treatment of work that is still running when its round closes."""

    KEEP = "keep"  # still passed to the strategy
    DROP = "drop"  # only timed
    INTERRUPT = "interrupt"  # canceled at the worker's next check


class Cause(StrEnum):
    """The cause of a failed attempt. `failures.py` has the retry rule for each."""

    LOST_WORKER = "lost worker"
    LOST_NODE = "lost node"
    PREEMPTED = "preempted"
    TIMEOUT = "timeout"
    USER_ERROR = "user error"
    OUT_OF_MEMORY = "out of memory"
    NON_FINITE = "non-finite"
    BAD_REPLY = "bad reply"
    UNFIT = "unfit"  # this work item's data is unusable on any worker; other work may succeed
    CANCELLED = "cancelled"
    SILENT = "missed heartbeats"  # during a collective exchange; the worker may come back
    NETWORK = "network error"  # between the members of a collective exchange
    DEVICE_ERROR = "device error"  # the process lost its GPU; process pools pass this on only for a command
    HUNG = "hung"  # a command was ended after a long silence
    NO_ROOM = "no room"  # the value store is full; the pool stops the engine, so the core never sees this


class Place(NamedTuple):
    """A placement constraint: `worker` pins the work; `prefer` is used if it is free, for its cached inputs."""

    worker: str = ANY
    prefer: str = ANY
    role: str = WORKER


class Work(NamedTuple):
    """A work item.

    Attributes:
        id: Counts up in request order. With the run's seed, the only source of the work's randomness. Negative for
            PREPARE.
        round: The round it belongs to. Asynchronous strategies use one round that closes when its quorum is met and
            reopens with the next request. Work in flight is then late, so they use `Late.KEEP`.
        kind: The operation in `trainers` that runs it ("init", "gradient", "aggregate", "evaluate", …).
        timeout_s: Positive time after which the pool fails the attempt with TIMEOUT. None uses the pool's hard
            deadline.
        irreplaceable: The outputs cannot be recomputed (e.g. a site's data), so they are stored permanently before the
            result is journaled.
    """

    id: int
    round: int
    kind: str
    inputs: Mapping[str, Ref]
    params: Mapping[str, Json]
    place: Place = Place()
    counts: Counts = Counts.QUORUM
    late: Late = Late.DROP
    timeout_s: float | None = None
    irreplaceable: bool = False


class Assignment(NamedTuple):
    """A work item assigned to a worker. `attempt` counts from 1."""

    work: Work
    worker: str
    attempt: int


class Failure(NamedTuple):
    """The error of a failed attempt. `traceback` is that of the user's code, or ""."""

    cause: Cause
    message: str
    traceback: str = ""


class Result(NamedTuple):
    """A pool's report of one attempt. It is small and journaled whole.

    A duplicate has the same (work_id, attempt). The core drops duplicates and results of superseded attempts.

    Attributes:
        computed_s: Duration on the worker's clock.
        received_s: Arrival time on the pool's clock.
        report: The encoded steps of a lease, from one of its members, or the parameters of an Optuna trial.
    """

    work_id: int
    attempt: int
    worker: str
    outputs: Mapping[str, Ref]
    metrics: Mapping[str, float]
    computed_s: float
    received_s: float
    failure: Failure | None = None
    report: bytes = b""


class Joined(NamedTuple):
    """Event: a worker connected and can run `slots` >= 1 work items at a time."""

    worker: str
    slots: int = 1
    role: str = WORKER
    labels: Mapping[str, str] = {}

    @property
    def computes(self) -> bool:
        """True if statistics list it as a worker. A rank takes the place of its `node` there."""
        return self.role in (WORKER, RANK)

    @property
    def node(self) -> str:
        return self.labels.get(NODE, "") if self.role == RANK else ""


class Left(NamedTuple):
    """Event: a worker disconnected. It follows one failed Result for each of the worker's assignments."""

    worker: str
    cause: Cause


Event: TypeAlias = Result | Joined | Left


OrderKind: TypeAlias = Literal["finish", "trials", "budget_s", "stop_trial", "add"]


class Order(NamedTuple):
    """An owner's change to a run in progress; see `ripieno.steer`. The value of "finish" is its `confirm`."""

    id: str
    kind: OrderKind
    value: Any


class Answer(NamedTuple):
    """The effect of an order, or the reason why it was refused."""

    is_accepted: bool
    text: str


class EventBatch(NamedTuple):
    """The events returned by one `Pool.wait`: a journal entry, and the core's only input.

    Attributes:
        events: Empty if the deadline passed.
        decisions: The decision hash before this batch, as journaled; "" if unknown or nothing was decided yet.
        stop: Who asked the run to end early, and why; normally "".
        drain: A node of the run is about to be removed, so state that only workers hold should be saved.
        choices: The journaled choices that were made for this batch, by kind; see `journaled_choices`.
        orders: They take effect before the events.
        failure: Why the pool ends the run; normally "".
    """

    now_s: float
    events: tuple[Event, ...]
    decisions: str = ""
    stop: str = ""
    drain: bool = False
    choices: Mapping[str, Sequence[Json]] = {}
    orders: tuple[Order, ...] = ()
    failure: str = ""


class WorkResult(NamedTuple):
    """A work item with its result, as passed to the strategy. Failures are passed after the last retry."""

    work: Work
    result: Result
    dispatched_s: float


class Row(NamedTuple):
    """Metrics for the tracker and live view, returned by `Strategy.tell`.

    Attributes:
        frequent: One of many rows, such as one per trial segment, so a logger may subsample them.
    """

    step: int
    metrics: Mapping[str, float]
    frequent: bool = False


class Model(NamedTuple):
    """A trained model: its weights, and the arguments of `Task.model` that build the matching module."""

    weights: Ref
    arguments: Mapping[str, Json]


class RoundTrip(NamedTuple):
    """The time from sending a work item to a worker until its result arrived.

    Attributes:
        ended_s: Time of the result or the interruption, on the pool's clock.
        duration_s: Seconds that it took.
        finished: False if the work did not finish. `duration_s` is then a lower bound.
    """

    ended_s: float
    duration_s: float
    finished: bool


class Arrivals(NamedTuple):
    """The arrival times of a closed round's results, including late ones.

    Attributes:
        waited_for_before: Number of results that the previous round waited for.
        offsets_s: Seconds since the round opened, ascending.
    """

    waited_for_before: int
    offsets_s: list[float]


class Retry(NamedTuple):
    """The two computations of a batch whose first gradient was discarded.

    Attributes:
        first_worker: The worker whose gradient was discarded.
        first_s: Seconds that it took.
        second_worker: The worker that computed the batch again.
        second_s: Seconds that the retry took.
    """

    first_worker: str
    first_s: float
    second_worker: str
    second_s: float


class Evidence(NamedTuple):
    """The input of `Quorum.decide`. Its mappings and sequences are live views, valid only during that call.

    Attributes:
        round: Number of the round.
        opened_s: Time of the round's first work request, on the pool's clock.
        now_s: Current time on the pool's clock.
        eligible: Number of workers that may be asked in this round.
        present: Number of eligible workers that are connected.
        arrived: Number of results counted so far.
        round_trips: The last 40 round trips of each present worker.
        arrivals: Arrival times of the last 50 closed rounds.
        in_flight_s: Elapsed time of each busy worker's current work.
        signals: Statistics of the last step, where available: `loss` (mean over the k results), `k`, `sum_norm2`
            (Σ‖gᵢ‖²), `norm2` (‖ḡ‖²), `change_norm2` (‖ḡ - previous ḡ‖²), `step_dot_gradient` (ḡ·Δ, with Δ the previous
            step), `step_norm2` (‖Δ‖²), `learning_rate`, `momentum` and `learning_rate_exponent` (p in η ∝ k^p). If the
            exchange overlaps with backward, also `remaining_ratio` and `exchange_s`.
        memory: The previous `Decision.memory`; None at the first call.
        seed: The run's seed.
        tails_s: For the last 9 rounds, the time from the quorum until the next round opened (exchange and optimizer
            step).
        retries: The latest batches that were computed twice. None unless rounds wait for discarded batches.
    """

    round: int
    opened_s: float
    now_s: float
    eligible: int
    present: int
    arrived: int
    round_trips: Mapping[str, Sequence[RoundTrip]]
    arrivals: Sequence[Arrivals]
    in_flight_s: Mapping[str, float]
    signals: Mapping[str, float]
    memory: Json
    seed: int
    tails_s: Sequence[float] = ()
    retries: Sequence[Retry] | None = None


class Decision(NamedTuple):
    """The output of `Quorum.decide`.

    Attributes:
        wait_for: Number of results to wait for, between 1 and `Evidence.present`.
        why: One-line explanation, shown by `ripieno show --why`.
        deadline_s: Time on the pool's clock after which `at_least` results close the round.
        at_least: Number of results needed after the deadline.
        memory: JSON state that is passed back as `Evidence.memory`, which keeps `decide` pure.
        rings: Once the quorum is met, request partial results from the workers still running, and count them too.
        backups: Workers whose results are used if they arrive in time, but do not count toward `wait_for`.
        strict: The deadline also ends the wait for data that has missed a quorum before.
    """

    wait_for: int
    why: str
    deadline_s: float | None = None
    at_least: int = 1
    memory: Json = None
    rings: bool = False
    backups: tuple[str, ...] = ()
    strict: bool = False


class DecisionRecord(NamedTuple):
    """A decision with the worker counts at the time it was made."""

    round: int
    eligible: int
    present: int
    arrived: int
    decision: Decision


class ClosedRound(NamedTuple):
    """Statistics of a closed round.

    Attributes:
        opened_s: Time of its first work request.
        met_s: Time at which its quorum was met.
        closed_s: Time at which its REQUIRED work was also done.
    """

    round: int
    opened_s: float
    met_s: float
    closed_s: float
    wait_for: int
    eligible: int
    present: int
    arrived: int


COST = "cost"
LOADING = "loading_s"
"""Metrics of a gradient that only statistics use: the size of its batch in any unit, and the time to load it."""


class GradientTimes(NamedTuple):
    """Gradients that one worker computed under a lease, all in time or all late. Most fields describe the last one.

    Attributes:
        gradients: Their number; 0 for a late one that is still running.
        total_s: The sum of their durations.
        backward_s: The time that it needed after it was counted.
        cost, loading_s: Its metrics `COST` and `LOADING`, or 0 if they were not measured.
        total_backward_s: The sum of their `backward_s`; 0 in older journals.
    """

    worker: str
    round: int
    ended_s: float
    duration_s: float
    is_late: bool
    gradients: int = 0
    total_s: float = 0.0
    backward_s: float = 0.0
    is_retry: bool = False
    cost: float = 0.0
    loading_s: float = 0.0
    total_backward_s: float = 0.0

    @property
    def after_count_s(self) -> float:
        """The time that all these gradients needed after they were counted."""
        return self.total_backward_s or self.gradients * self.backward_s


class StepEnd(NamedTuple):
    """The worker that ended a step last, and the mean of those whose gradients it used. No time includes waiting."""

    worker: str
    cost: float
    compute_s: float
    loading_s: float
    mean_cost: float
    mean_compute_s: float


class ClientUpdate(NamedTuple):
    """A federated client's result. `samples` and `loss` are None if it did not report them."""

    client: str
    has_failed: bool
    samples: float | None
    loss: float | None


class ClientShare(NamedTuple):
    """A client's fraction of the weight in one aggregation."""

    client: str
    share: float


class WorkerAvailability(NamedTuple):
    """Worker availability for `Strategy.ask`: live views of the role "worker", valid only during that call.

    Attributes:
        free: Free slots of each worker that has any.
        fresh: Workers that became ready or freed a slot since the last `ask`. May contain duplicates and busy workers.
        ready: Ready workers, free or busy.
        joined: Connected workers of any role.
    """

    free: Mapping[str, int]
    fresh: Sequence[str]
    ready: Set[str] = frozenset()
    joined: Mapping[str, Joined] = {}


class Actions(Struct):
    """The core's output for one event batch. The outcome log stores what readers need of it.

    Attributes:
        late: Ids of work that continues only to be timed; its outputs are not needed.
        waiting: The reason that the run is waiting for workers; normally "".
        leased: The gradients of a lease that has ended. Its rounds are in `rows`, `decided` and `closed`.
        step_ends: One for each step of that lease.
        client_updates, client_shares: A federation's `completed` work by client. Only stored actions have them.
    """

    submit: list[Assignment] = []
    cancel: list[int] = []
    late: list[int] = []
    completed: list[WorkResult] = []
    rows: list[Row] = []
    decided: list[DecisionRecord] = []
    closed: list[ClosedRound] = []
    waiting: str = ""
    leased: list[GradientTimes] = []
    step_ends: list[StepEnd] = []
    client_updates: list[ClientUpdate] = []
    client_shares: list[ClientShare] = []

    def time_rows(self, now_s: float) -> list[tuple[float, Row]]:
        """Return each row with its time. The rows of a lease are older than their event batch."""
        closed_s = {closed.round: closed.closed_s for closed in self.closed} if self.leased else {}
        return [(closed_s.get(row.step, now_s), row) for row in self.rows]

    @property
    def starts_rounds(self) -> bool:
        """True if work was submitted that a quorum will count."""
        return any(work.counts is Counts.QUORUM or work.kind == LEASE for work, _, _ in self.submit)


NO_ACTIONS = Actions()
"""The empty actions, reported for the event batch at which a run fails."""
