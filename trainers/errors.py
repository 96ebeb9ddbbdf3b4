"""Errors raised on a worker. Exceptions from the user's code pass through unwrapped."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from difflib import get_close_matches

MAX_LISTED_NAMES = 8  # names listed in a message


class TrainersError(Exception):
    """Base class of errors in a task, its data, a model file or a merge. It does not derive from `RipienoError`."""

    # Subclasses pass every field to `super().__init__`, so that they can be pickled.


class TaskInvalid(TrainersError):
    """The task `given` (`package.module:Class`) cannot be loaded."""

    def __init__(self, given: str, problem: str) -> None:
        super().__init__(given, problem)
        self.given, self.problem = given, problem

    def __str__(self) -> str:
        return f"task {self.given!r}: {self.problem}"


class TaskArgumentsInvalid(TrainersError):
    """Arguments of a Task's `__init__` are unknown, missing or of another type. `problems` has each one's, by name."""

    def __init__(self, problems: Mapping[str, str]) -> None:
        super().__init__(problems)
        self.problems = problems

    def __str__(self) -> str:
        return "; ".join(f"task_args.{name}: {problem}" for name, problem in self.problems.items())


class ArgumentInvalid(TrainersError):
    """An argument of `Task.model` is unknown or missing. `allowed` lists the accepted names."""

    def __init__(self, task: str, argument: str, allowed: tuple[str, ...]) -> None:
        super().__init__(task, argument, allowed)
        self.task, self.argument, self.allowed = task, argument, allowed

    def __str__(self) -> str:
        if self.argument in self.allowed:
            return f"{self.task}.model() requires the argument {self.argument!r}; set it under `model:` in the spec"
        return f"{self.task}.model() has no argument {self.argument!r}{suggest_name(self.argument, self.allowed)}"


class SecretUnset(TrainersError):
    """An argument of a Task or its model refers to a variable that is not set. The argument is the variable's name."""

    def __str__(self) -> str:
        (name,) = self.args
        return (
            f"the task's arguments need the secret {name}. Set that environment variable; for a run, also list it in "
            "environment.secrets"
        )


class OptimizerInvalid(TrainersError):
    """An optimizer's name or options are invalid."""

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(name, problem)
        self.name, self.problem = name, problem

    def __str__(self) -> str:
        return f"optimizer {self.name!r}: {self.problem}"


class DataInvalid(TrainersError):
    """A dataset file is missing or invalid."""

    def __init__(self, file: str, problem: str) -> None:
        super().__init__(file, problem)
        self.file, self.problem = file, problem

    def __str__(self) -> str:
        return f"{self.file}: {self.problem}"


class LabelsMissing(TrainersError):
    """Class labels are required, but the dataset does not provide them."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return (
            f"the dataset's class labels cannot be read: {self.problem}. Give the dataset a `labels` attribute with "
            "one integer per sample, or use `partition: iid`."
        )


class ClientIdsMissing(TrainersError):
    """A natural partition requires an owner for each sample, but the dataset provides none."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return f"the dataset cannot be split by client: {self.problem}"


class PartitionImpossible(TrainersError):
    """There are too few samples to give every client the minimum."""

    def __init__(self, samples: int, clients: int, minimum: int) -> None:
        super().__init__(samples, clients, minimum)
        self.samples, self.clients, self.minimum = samples, clients, minimum

    def __str__(self) -> str:
        return (
            f"{self.samples:,} training samples are too few to give each of {self.clients:,} clients at least "
            f"{self.minimum:,}. Use at most {self.samples // self.minimum:,} clients, or lower the partition's "
            "`minimum` option."
        )


SAME_DATA_ADVICE = (
    "The data must be the same on every machine and for the whole run. If the data have changed, start a new run, "
    "which can use this run's model as its initial weights."
)


class SamplesMissing(TrainersError):
    """An evaluation split has fewer samples on this machine than the run counted at its start."""

    def __init__(self, split: str, counted: int, samples: int) -> None:
        super().__init__(split, counted, samples)
        self.split, self.counted, self.samples = split, counted, samples

    def __str__(self) -> str:
        return (
            f"data({self.split}) has {self.samples:,} samples on this machine, but had at least {self.counted:,} when "
            f"the run started. {SAME_DATA_ADVICE}"
        )


class BlockMissing(TrainersError):
    """A training batch is out of range for this machine's dataset."""

    def __init__(self, block: int, batch_size: int, samples: int) -> None:
        super().__init__(block, batch_size, samples)
        self.block, self.batch_size, self.samples = block, batch_size, samples

    def __str__(self) -> str:
        return (
            f"batch {self.block} (batch size {self.batch_size}) is out of range: this machine has {self.samples:,} "
            f"training samples, fewer than when the run started. {SAME_DATA_ADVICE}"
        )


class FreezePatternUnmatched(TrainersError):
    """A freeze pattern matches none of the model's parameter `names`."""

    def __init__(self, pattern: str, names: tuple[str, ...]) -> None:
        super().__init__(pattern, names)
        self.pattern, self.names = pattern, names

    def __str__(self) -> str:
        return describe_unmatched_pattern(self.pattern, self.names)


class ModelUnsupported(TrainersError):
    """The model cannot be trained or saved."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return f"unsupported model: {self.problem}"


class HookInvalid(TrainersError):
    """A hook did something that a run cannot keep or repeat. `hook` is a method of Task or a spec key."""

    def __init__(self, hook: str, problem: str) -> None:
        super().__init__(hook, problem)
        self.hook, self.problem = hook, problem

    def __str__(self) -> str:
        return f"{self.hook} {self.problem}"


class ModelChanged(TrainersError):
    """A module modified its own state in a way that cannot be tracked.

    Attributes:
        name: The tensor's key in the state dict.
        problem: The modification, as a clause.
        advice: The fix, as a sentence.
    """

    def __init__(self, name: str, problem: str, advice: str) -> None:
        super().__init__(name, problem, advice)
        self.name, self.problem, self.advice = name, problem, advice

    def __str__(self) -> str:
        return f"{self.name} {self.problem}. {self.advice}."


class NotVectorizable(TrainersError):
    """The model, loss or batches do not support training several clients in one vectorized pass."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return (
            f"clients cannot be trained together in one vectorized pass: {self.problem}. To train them separately, "
            "remove federate.together"
        )


class WeightsMismatch(TrainersError):
    """The tensors named by `value` do not fit the model."""

    def __init__(self, value: str, expected: str, given: str) -> None:
        super().__init__(value, expected, given)
        self.value, self.expected, self.given = value, expected, given

    def __str__(self) -> str:
        return (
            f"{self.value} contains {self.given}, but the model has {self.expected}. "
            "Check that all machines build the same model from the same code and data."
        )


class ShardMissing(TrainersError):
    """The processes of a sharded worker lack the value that the argument names."""

    def __str__(self) -> str:
        return f"the worker's processes lost {self.args[0]} in a restart; Ripieno retries a few times before giving up"


class MetricsInvalid(TrainersError):
    """`Task.loss`, `Task.metrics` or `Task.summary` (named by `where`) returned an invalid value."""

    def __init__(self, where: str, problem: str) -> None:
        super().__init__(where, problem)
        self.where, self.problem = where, problem

    def __str__(self) -> str:
        return f"{self.where} returned {self.problem}"


class OrderInvalid(TrainersError):
    """`Task.order` returned an invalid sample order."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return f"Task.order returned {self.problem}"


class RebatchRefused(TrainersError):
    """The spec's `key` asks for micro-batches by length, which cannot be formed."""

    def __init__(self, key: str, cause: str) -> None:
        super().__init__(key, cause)
        self.key, self.cause = key, cause

    def __str__(self) -> str:
        return f"{self.key} is true, but samples cannot be grouped by length, because {self.cause}. Remove {self.key}"


class CostsInvalid(TrainersError):
    """`Task.sample_costs` returned invalid costs."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return f"Task.sample_costs returned {self.problem}. Return one finite number, at least 0, for each sample"


class ClientTooSmall(TrainersError):
    """A client cannot train on its data."""

    def __init__(self, client: str, problem: str) -> None:
        super().__init__(client, problem)
        self.client, self.problem = client, problem

    def __str__(self) -> str:
        return f"client {self.client} cannot take part: {self.problem}"


class ClientStateLost(TrainersError, ValueError):
    """A client's evaluation has changed its state, which only its training may do."""


class ClientResultInvalid(TrainersError):
    """A client's own training or evaluation returned something unusable, which `returned` describes."""

    def __init__(self, returned: str) -> None:
        super().__init__(returned)
        self.returned = returned

    def __str__(self) -> str:
        return f"the client returned {self.returned}"


class ClientCannotEvaluate(TrainersError):
    """A Flower client has no evaluation."""

    def __str__(self) -> str:
        return "the client has no `evaluate`"


class FlowerAppInvalid(TrainersError, ValueError):
    """A setting of a Flower app is invalid."""

    def __init__(self, setting: str, problem: str) -> None:
        super().__init__(setting, problem)
        self.setting = setting
        self.problem = problem

    def __str__(self) -> str:
        return f"{self.setting} {self.problem}"


class AccountantMissing(TrainersError):
    """The privacy accountant (dp-accounting) is not installed."""

    def __str__(self) -> str:
        return (
            "computing the differential privacy loss (epsilon) requires dp-accounting, which is not installed: pip "
            "install dp-accounting"
        )


class SecureSumRefused(TrainersError):
    """A site cannot take part in secure aggregation, or refuses a request that would reveal its update."""

    def __init__(self, client: str, problem: str) -> None:
        super().__init__(client, problem)
        self.client, self.problem = client, problem

    def __str__(self) -> str:
        return f"site {self.client} is excluded from secure aggregation: {self.problem}"


class ValueDamaged(TrainersError):
    """Bytes are not a valid output of `encode`."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return f"cannot decode tensors: {self.problem}"


class DtypeUnsupported(ValueDamaged):
    """A file contains an unsupported dtype. `code` is its safetensors name."""

    def __init__(self, tensor: str, code: str) -> None:
        TrainersError.__init__(self, tensor, code)
        self.tensor, self.code = tensor, code

    def __str__(self) -> str:
        kind = next((words for start, words in DTYPE_DESCRIPTIONS if self.code.startswith(start)), "an unknown type")
        return f"tensor {self.tensor!r} has the unsupported dtype {self.code} ({kind}); convert it to F32, F16 or BF16"


DTYPE_DESCRIPTIONS = (
    ("F8", "8-bit floats, which need their scales"),
    ("F4", "4-bit floats, which need their scales"),
    ("F6", "6-bit floats, which need their scales"),
    ("C", "complex numbers"),
    ("U", "unsigned integers"),
)


class KindUnknown(TrainersError):
    """This version has no such worker operation."""

    def __init__(self, kind: str, allowed: tuple[str, ...]) -> None:
        super().__init__(kind, allowed)
        self.kind, self.allowed = kind, allowed

    def __str__(self) -> str:
        hint = suggest_name(self.kind, self.allowed)
        return f"unknown worker operation {self.kind!r}{hint}. Check that all machines run the same version."


class ScheduleInvalid(TrainersError):
    """A learning rate schedule's name or options are invalid."""

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(name, problem)
        self.name, self.problem = name, problem

    def __str__(self) -> str:
        return f"learning-rate schedule {self.name!r}: {self.problem}"


class ExchangeAborted(TrainersError):
    """A collective operation failed or was canceled. No weights have changed."""


class ReplicasDiffer(TrainersError):
    """The members of an all-reduce have different weights."""


class BackwardTimeout(TrainersError):
    """The exchange timed out waiting for the backward pass of a gradient in the quorum."""


class OverlapUnsafe(TrainersError):
    """The gradient of `parameter` changed after autograd had reported it as accumulated."""

    def __init__(self, parameter: str) -> None:
        super().__init__(parameter)
        self.parameter = parameter

    def __str__(self) -> str:
        return (
            f"the gradient of {self.parameter} is written more than once in a backward pass, so this worker now sends "
            "gradients only after the backward pass, which is slower. If the model uses activation checkpointing, set "
            "use_reentrant=False."
        )


class BatchDivided(TrainersError):
    """A pass ran out of memory when its work item could no longer start again. The next one uses the new `sizes`."""

    def __init__(self, notice: str, sizes: dict[str, int]) -> None:
        super().__init__(notice, sizes)
        self.notice, self.sizes = notice, sizes

    def __str__(self) -> str:
        return self.notice


class WeightReadLate(TrainersError):
    """A loss had the weight 0, which was read from the device only after its gradient had been used."""

    def __str__(self) -> str:
        return (
            "Task.loss has counted no target in a batch, so the latest steps are repeated without that batch's update"
        )


class Interrupted(TrainersError):
    """A work item was canceled after `done` of `total` micro-batches. This is not a failure."""

    def __init__(self, done: int, total: int) -> None:
        super().__init__(done, total)
        self.done, self.total = done, total

    def __str__(self) -> str:
        return f"the gradient computation was stopped after {self.done} of {self.total} micro-batches"


class NonFinite(TrainersError):
    """The loss or the gradient (named by `quantity`) of a training batch is NaN or Inf."""

    def __init__(self, quantity: str, epoch: int, block: int) -> None:
        super().__init__(quantity, epoch, block)
        self.quantity, self.epoch, self.block = quantity, epoch, block

    def __str__(self) -> str:
        return (
            f"the {self.quantity} of batch {self.block} of epoch {self.epoch} is NaN or Inf. If the loss was growing, "
            "lower the learning rate or set clip_norm; otherwise check the samples of that batch."
        )


class AggregationDiverged(TrainersError):
    """The scalars that a rule learns on the proxy set became NaN or Inf."""

    def __init__(self, rule: str) -> None:
        super().__init__(rule)
        self.rule = rule

    def __str__(self) -> str:
        return f"the weights that {self.rule} learns became NaN or Inf. Lower its lr, or check the validation samples."


class ClientDiverged(NonFinite):
    """A client's local training produced NaN or Inf.

    `epoch` and `block` count the client's own batches from 0. If both are 0, the loss of the received weights is not
    finite.
    """

    def __init__(self, client: str, epoch: int, block: int) -> None:
        super().__init__("loss", epoch, block)
        self.args = (client, epoch, block)
        self.client = client

    def __str__(self) -> str:
        if not self.epoch and not self.block:
            return f"the loss of client {self.client} is NaN or Inf on its first batch: check its data and the loss"
        return (
            f"the loss of client {self.client} became NaN or Inf by batch {self.block} of its local epoch "
            f"{self.epoch}. Lower the learning rate or the number of local epochs."
        )


class Overflowed(NonFinite):
    """An update plus its error-feedback residual overflowed."""

    def __init__(self) -> None:
        super().__init__("sum", 0, 0)
        self.args = ()

    def __str__(self) -> str:
        return (
            "an update became NaN or Inf when gradient compression added the unsent remainder of earlier updates "
            "(error feedback). Lower the learning rate or set clip_norm."
        )


class RuleInvalid(TrainersError):
    """A user's aggregation rule cannot be loaded, has raised an error, or has returned an invalid result."""

    def __init__(self, rule: str, problem: str) -> None:
        super().__init__(rule, problem)
        self.rule, self.problem = rule, problem

    def __str__(self) -> str:
        return f"the aggregation rule {self.rule} {self.problem}"


class RuleUnknown(TrainersError):
    """This version has no such aggregation rule."""

    def __init__(self, rule: str, allowed: tuple[str, ...]) -> None:
        super().__init__(rule, allowed)
        self.rule, self.allowed = rule, allowed

    def __str__(self) -> str:
        return f"unknown aggregation rule {self.rule!r}{suggest_name(self.rule, self.allowed)}"


def suggest_name(given: str, allowed: Iterable[str]) -> str:
    """Return a message suffix with the closest match, if any, and all allowed names."""
    names = sorted(allowed)
    matches = get_close_matches(given, names, n=1)
    hint = f"; did you mean {matches[0]!r}?" if matches else "."
    return f"{hint} Allowed: {', '.join(names) or 'none'}"


def describe_unmatched_pattern(pattern: str, names: Sequence[str]) -> str:
    """Return the message for a pattern that matches no parameter, listing the first few `names`."""
    listed = ", ".join(names[:MAX_LISTED_NAMES]) + (", …" if len(names) > MAX_LISTED_NAMES else "")
    return f"no parameter matches {pattern!r}. The model's parameters are {listed}"


class PredictionsInvalid(TrainersError):
    """The members' predictions cannot form an ensemble."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return f"predictions cannot be combined: {self.problem}"
