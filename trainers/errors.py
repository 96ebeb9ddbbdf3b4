"""What can go wrong on a worker, as sentences for whoever must act. The user's own exceptions pass unwrapped.

TrainersError
├── TaskInvalid           a path that leads to no Task
├── ArgumentInvalid       an argument that the task's model() does not take
├── OptimizerInvalid      a name or an option that torch.optim does not have, or that cannot work here
├── DataInvalid           a file of a data set is missing or damaged
├── LabelsMissing         a data set without one class for each sample
├── OwnersMissing         a data set that does not say whose each sample is
├── PartitionImpossible   fewer samples than the clients are to have
├── SamplesMissing        a split has fewer samples than the run counts on
├── BlockMissing          this machine has fewer samples than the run counts on
├── FrozenUnknown         a pattern of what is to be frozen that matches no parameter
├── ModelUnsupported      a model that cannot be trained, or not be kept in a file
├── ModelChanged          a model that changes what only the optimizer may change, or what it is made of
├── NotTogether           a model, a loss or batches that are for one client at a time
├── WeightsMismatch       a value made by another model
├── FiguresInvalid        what the task's loss() or metrics() returns cannot be counted
├── OrderInvalid          what the task's order() returns is no epoch of its samples
├── ClientTooSmall        a client has too few samples to train on
├── AccountantMissing     nobody here can say how much a private training tells
├── SumRefused            a site keeps out of a sum that would tell of its part
├── ValueDamaged          bytes that are no encoded tensors
│   └── DtypeUnsupported  tensors of numbers that nothing here computes with
├── KindUnknown           work that no function of `kinds` does
├── RuleUnknown           an aggregation that no rule of `aggregation` does
├── ScheduleInvalid       a name or an option that torch.optim.lr_scheduler does not have, or that cannot work here
├── ExchangeAborted       an all-reduce or a transfer between workers that failed or was given up
├── BackwardTimeout       a counted gradient whose backward pass does not end
├── OverlapUnsafe         a gradient that changed after the exchange had read it
├── Interrupted           nobody waits for this work any more; not a failure
└── NonFinite             a loss or a gradient is NaN or Inf
    ├── ClientDiverged    in a client's local training
    └── Overflowed        what compression adds up
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from difflib import get_close_matches

SHOWN = 8  # names in a sentence


class TrainersError(Exception):
    """Root of all errors raised on purpose. Subclasses hand every field to super().__init__, for pickling."""


class TaskInvalid(TrainersError):
    """A task cannot be loaded. given: as the user wrote it, `package.module:Class`. problem: a clause."""

    def __init__(self, given: str, problem: str) -> None:
        super().__init__(given, problem)
        self.given, self.problem = given, problem

    def __str__(self) -> str:
        return f"task {self.given!r}: {self.problem}"


class ArgumentInvalid(TrainersError):
    """The task's model() does not take this argument, or misses it. allowed: the names it takes."""

    def __init__(self, task: str, argument: str, allowed: tuple[str, ...]) -> None:
        super().__init__(task, argument, allowed)
        self.task, self.argument, self.allowed = task, argument, allowed

    def __str__(self) -> str:
        if self.argument in self.allowed:
            return f"{self.task}.model() needs the argument {self.argument!r}, which is not given"
        return f"{self.task}.model() has no argument {self.argument!r}{did_you_mean(self.argument, self.allowed)}"


class OptimizerInvalid(TrainersError):
    """An optimizer cannot be made from what was given. name: as given. problem: a clause."""

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(name, problem)
        self.name, self.problem = name, problem

    def __str__(self) -> str:
        return f"optimizer {self.name!r}: {self.problem}"


class DataInvalid(TrainersError):
    """A file of a data set is missing or not what it should be."""

    def __init__(self, file: str, problem: str) -> None:
        super().__init__(file, problem)
        self.file, self.problem = file, problem

    def __str__(self) -> str:
        return f"{self.file}: {self.problem}"


class LabelsMissing(TrainersError):
    """Classes are needed and the data set does not say them. problem: a clause."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return (
            f"this data set has no class for each sample: {self.problem}. "
            "Give it an attribute `labels` of integers [samples], or use what needs no classes (partition: iid)."
        )


class OwnersMissing(TrainersError):
    """A natural partition needs to know whose each sample is. problem: a clause."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return f"this data set does not say whose each sample is: {self.problem}"


class PartitionImpossible(TrainersError):
    """Fewer samples than clients · minimum."""

    def __init__(self, samples: int, clients: int, minimum: int) -> None:
        super().__init__(samples, clients, minimum)
        self.samples, self.clients, self.minimum = samples, clients, minimum

    def __str__(self) -> str:
        return (
            f"{self.clients:,} clients with {self.minimum:,} samples each at least need "
            f"{self.clients * self.minimum:,} training samples, and there are {self.samples:,}. "
            f"Use at most {self.samples // self.minimum:,} clients, or a smaller minimum."
        )


SAME_DATA = (
    "A run needs the same data on every machine, and as long as it lives: if they have changed, begin a new one, which "
    "may start from this one's model."
)


class SamplesMissing(TrainersError):
    """A split that is judged has fewer samples here than when the run counted them."""

    def __init__(self, split: str, counted: int, samples: int) -> None:
        super().__init__(split, counted, samples)
        self.split, self.counted, self.samples = split, counted, samples

    def __str__(self) -> str:
        return (
            f"data({self.split}) has {self.samples:,} samples here, and had {self.counted:,} at least when the run "
            f"counted them. {SAME_DATA}"
        )


class BlockMissing(TrainersError):
    """A block of training data lies beyond the samples that this machine has."""

    def __init__(self, block: int, batch_size: int, samples: int) -> None:
        super().__init__(block, batch_size, samples)
        self.block, self.batch_size, self.samples = block, batch_size, samples

    def __str__(self) -> str:
        return (
            f"block {self.block} of {self.batch_size} samples lies beyond the {self.samples:,} training samples of "
            f"this machine, so there were more when the run counted them. {SAME_DATA}"
        )


class FrozenUnknown(TrainersError):
    """Nothing is frozen by this pattern. names: of the model's parameters."""

    def __init__(self, pattern: str, names: tuple[str, ...]) -> None:
        super().__init__(pattern, names)
        self.pattern, self.names = pattern, names

    def __str__(self) -> str:
        return none_called(self.pattern, self.names)


class ModelUnsupported(TrainersError):
    """A model that cannot be trained here. problem: a clause that names the parameters."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return f"this model cannot be trained here: {self.problem}"


class ModelChanged(TrainersError):
    """A module did to its own state what cannot be followed. name: in its state_dict. problem: what. remedy: what to do
    instead, a sentence."""

    def __init__(self, name: str, problem: str, remedy: str) -> None:
        super().__init__(name, problem, remedy)
        self.name, self.problem, self.remedy = name, problem, remedy

    def __str__(self) -> str:
        return f"{self.name} {self.problem}. {self.remedy}."


class NotTogether(TrainersError):
    """Clients cannot be trained in one pass. problem: a clause."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return f"clients cannot be trained together: {self.problem}. Mend that, or leave federate.together out"


class WeightsMismatch(TrainersError):
    """A value does not fit the model. value: which one. expected, given: what differs, for people."""

    def __init__(self, value: str, expected: str, given: str) -> None:
        super().__init__(value, expected, given)
        self.value, self.expected, self.given = value, expected, given

    def __str__(self) -> str:
        return (
            f"{self.value} holds {self.given} where this model has {self.expected}: "
            "do all machines build the same model from the same code and data?"
        )


class FiguresInvalid(TrainersError):
    """The task's loss(), metrics() or summary() returned what cannot be counted. where: which. problem: what it is."""

    def __init__(self, where: str, problem: str) -> None:
        super().__init__(where, problem)
        self.where, self.problem = where, problem

    def __str__(self) -> str:
        return f"{self.where} returned {self.problem}"


class OrderInvalid(TrainersError):
    """The task's order() returned no epoch. problem: what it returned."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return f"Task.order returned {self.problem}"


class ClientTooSmall(TrainersError):
    """A client cannot train on what it has. problem: a clause."""

    def __init__(self, client: str, problem: str) -> None:
        super().__init__(client, problem)
        self.client, self.problem = client, problem

    def __str__(self) -> str:
        return f"client {self.client} cannot take part: {self.problem}"


class AccountantMissing(TrainersError):
    """Nobody can say here how private something is."""

    def __str__(self) -> str:
        return "dp-accounting, which counts epsilon, is not installed: pip install dp-accounting"


class SumRefused(TrainersError):
    """A site does not do what would tell the server more than a sum, or cannot. problem: a clause."""

    def __init__(self, client: str, problem: str) -> None:
        super().__init__(client, problem)
        self.client, self.problem = client, problem

    def __str__(self) -> str:
        return f"site {self.client} is not in the secure sum: {self.problem}"


class ValueDamaged(TrainersError):
    """Bytes that are no tensors as `encode` writes them."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return f"these bytes are no encoded tensors: {self.problem}"


class DtypeUnsupported(ValueDamaged):
    """A file holds numbers that nothing here computes with. code: as safetensors calls their dtype."""

    def __init__(self, tensor: str, code: str) -> None:
        TrainersError.__init__(self, tensor, code)
        self.tensor, self.code = tensor, code

    def __str__(self) -> str:
        kind = next((words for start, words in NUMBERS if self.code.startswith(start)), "numbers unknown here")
        return (
            f"tensor {self.tensor!r} is of {self.code} ({kind}), which cannot be computed with here; convert it to "
            "F32, F16 or BF16 first"
        )


NUMBERS = (
    ("F8", "floats of 8 bits, which need their scales"),
    ("F4", "floats of 4 bits, which need their scales"),
    ("F6", "floats of 6 bits, which need their scales"),
    ("C", "complex numbers"),
    ("U", "unsigned integers"),
)


class KindUnknown(TrainersError):
    """Work of a kind that this version does not do. allowed: the kinds it does."""

    def __init__(self, kind: str, allowed: tuple[str, ...]) -> None:
        super().__init__(kind, allowed)
        self.kind, self.allowed = kind, allowed

    def __str__(self) -> str:
        hint = did_you_mean(self.kind, self.allowed)
        return f"no kind of work is called {self.kind!r}{hint}; do all machines run the same version?"


class ScheduleInvalid(TrainersError):
    """A learning-rate schedule cannot be made from what was given. name: as given. problem: a clause."""

    def __init__(self, name: str, problem: str) -> None:
        super().__init__(name, problem)
        self.name, self.problem = name, problem

    def __str__(self) -> str:
        return f"learning-rate schedule {self.name!r}: {self.problem}"


class ExchangeAborted(TrainersError):
    """An operation between workers failed or was given up. No weights have changed."""


class BackwardTimeout(TrainersError):
    """The exchange has waited too long for the backward pass of a gradient that was counted."""


class OverlapUnsafe(TrainersError):
    """The gradient of `parameter` changed after autograd had reported it as accumulated."""

    def __init__(self, parameter: str) -> None:
        super().__init__(parameter)
        self.parameter = parameter

    def __str__(self) -> str:
        return (
            f"the gradient of {self.parameter} is written more than once in a backward pass, so this worker now "
            "exchanges gradients after backward. Activation checkpointing with use_reentrant=False avoids that."
        )


class Interrupted(TrainersError):
    """The work was told to stop, and did between two micro-batches. done, of: micro-batches."""

    def __init__(self, done: int, of: int) -> None:
        super().__init__(done, of)
        self.done, self.of = done, of

    def __str__(self) -> str:
        return f"stopped after {self.done} of {self.of} micro-batches"


class NonFinite(TrainersError):
    """Training data gave NaN or Inf. quantity: "loss" or "gradient". epoch, block: the data."""

    def __init__(self, quantity: str, epoch: int, block: int) -> None:
        super().__init__(quantity, epoch, block)
        self.quantity, self.epoch, self.block = quantity, epoch, block

    def __str__(self) -> str:
        return (
            f"the {self.quantity} of block {self.block} of epoch {self.epoch} is NaN or Inf. A smaller learning rate "
            "or clip_norm helps if the loss grew before; otherwise look at the samples of that block."
        )


class ClientDiverged(NonFinite):
    """A client's local training gave NaN or Inf. epoch, block: of its own samples, counted from 0; of the first of all
    it is the loss of the weights that it was given."""

    def __init__(self, client: str, epoch: int, block: int) -> None:
        super().__init__("loss", epoch, block)
        self.args = (client, epoch, block)
        self.client = client

    def __str__(self) -> str:
        if not self.epoch and not self.block:
            return f"the loss of client {self.client} is NaN or Inf from the first batch on: look at its data and loss"
        return (
            f"the loss of client {self.client} became NaN or Inf by batch {self.block} of its local epoch "
            f"{self.epoch}. A smaller learning rate or fewer local epochs help."
        )


class Overflowed(NonFinite):
    """What is sent, and what compression left of it before, are together too large a number."""

    def __init__(self) -> None:
        super().__init__("sum", 0, 0)
        self.args = ()

    def __str__(self) -> str:
        return (
            "what compression left unsaid and what it is added to are together NaN or Inf. A smaller learning rate or "
            "clip_norm helps."
        )


class RuleUnknown(TrainersError):
    """An aggregation that this version does not have. allowed: those it has."""

    def __init__(self, rule: str, allowed: tuple[str, ...]) -> None:
        super().__init__(rule, allowed)
        self.rule, self.allowed = rule, allowed

    def __str__(self) -> str:
        return f"no aggregation is called {self.rule!r}{did_you_mean(self.rule, self.allowed)}"


def did_you_mean(given: str, allowed: Iterable[str]) -> str:
    """The end of a sentence: the nearest spelling, if one is near, and all allowed names."""
    names = sorted(allowed)
    near = get_close_matches(given, names, n=1)
    hint = f"; did you mean {near[0]!r}?" if near else "."
    return f"{hint} Allowed: {', '.join(names) or 'none'}"


def none_called(pattern: str, names: Sequence[str]) -> str:
    """Of a pattern that matches none of these parameters, of which it says the first."""
    some = ", ".join(names[:SHOWN]) + (", …" if len(names) > SHOWN else "")
    return f"no parameter is called {pattern!r}. They are {some}"
