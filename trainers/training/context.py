"""What a piece of work finds in its process: the task, the source of chance, and what is dear to make again."""

from __future__ import annotations

import json
from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Generic, TypeVar

import torch
from torch import Tensor
from torch.utils.data import Dataset, default_collate

from trainers.data.balanced import balanced
from trainers.data.batches import CPU, Collate, batch_of
from trainers.data.labels import labels_of
from trainers.data.likeness import likeness
from trainers.data.partition import Partition, clients_of
from trainers.data.parts import Clients
from trainers.data.shards import near
from trainers.errors import LabelsMissing, SamplesMissing
from trainers.models.building import build_model
from trainers.models.flat import FlatModel
from trainers.numbers.tensors import Tensors
from trainers.optimizing.schedules import Schedule, Scheduled
from trainers.optimizing.stepper import Stepper
from trainers.randomness import derive, seeded
from trainers.secure import Party
from trainers.tasks.collected import LIKENESS
from trainers.tasks.order import has_own_order, own_order
from trainers.tasks.split import Split
from trainers.tasks.task import Task
from trainers.training.blocks import permutation
from trainers.training.precision import Precision, autocast
from trainers.weights.model_file import require_loadable

T = TypeVar("T")

EVALUATION_BATCH = 250
"""Samples of one forward pass of an evaluation, unless the spec says otherwise."""


def _never() -> bool:
    return False


def own_room(like: Tensors) -> Tensors:
    """In this process's memory: for what goes nowhere else."""
    return {name: torch.empty(tensor.shape, dtype=tensor.dtype) for name, tensor in like.items()}


class Latest(Generic[T]):
    """The last thing made, under its key: one at a time, so that a search over many models stays small."""

    def __init__(self) -> None:
        self._held: tuple[Hashable, T] | None = None

    def get(self, key: Hashable, make: Callable[[], T]) -> T:
        if self._held is None or self._held[0] != key:
            self._held = None  # the old one goes before the new one comes
            self._held = (key, make())
        return self._held[1]


@dataclass(frozen=True, slots=True)
class Context:
    """Made once a process; `for_work` gives each piece of work its own, which shares what the process holds.

    One piece of work at a time. seed: the run's, in [0, 2^63), or one that `drawing` was given. device: where models
    compute; values, and the sums and steps over them, stay on the CPU. interrupted: whether this work is to stop as
    soon as it looks. room: tensors for an output, to be filled in: of the names, shapes and dtypes that it is given.
    evaluation_batch: >= 1, samples of one forward pass where nothing is learnt from it. evaluation_precision: of such
    a pass.
    """

    task: Task
    seed: int
    device: torch.device = CPU
    work_id: int = 0
    interrupted: Callable[[], bool] = _never
    room: Callable[[Tensors], Tensors] = own_room
    evaluation_batch: int = EVALUATION_BATCH
    evaluation_precision: Precision = "float32"
    parties: dict[str, Party] = field(default_factory=dict)  # of a secure sum, by the site
    _run_seed: int | None = None  # where `seed` is another
    _models: Latest[FlatModel] = field(default_factory=Latest)
    _keepable: set[str] = field(default_factory=set)
    _steppers: Latest[Stepper] = field(default_factory=Latest)
    _schedules: Latest[Schedule] = field(default_factory=Latest)
    _datasets: dict[Split, Dataset[Any]] = field(default_factory=dict)
    _orders: tuple[Latest[Tensor], Latest[Tensor]] = field(default_factory=lambda: (Latest(), Latest()))
    _partitions: Latest[Clients] = field(default_factory=Latest)
    _proxies: Latest[Tensor] = field(default_factory=Latest)
    _drawn: Latest[Tensor] = field(default_factory=Latest)
    _prepared: Latest[Mapping[str, float]] = field(default_factory=Latest)
    _likenesses: dict[Split, Mapping[str, float]] = field(default_factory=dict)

    def for_work(self, work_id: int) -> Context:
        return replace(self, work_id=work_id)

    def drawing(self, seed: int) -> Context:
        """Chance and first weights from this seed; data and what is frozen stay as the run's own seed has them."""
        return replace(self, seed=seed, _run_seed=self.run_seed)

    @property
    def run_seed(self) -> int:
        return self.seed if self._run_seed is None else self._run_seed

    def model(self, arguments: Mapping[str, Any]) -> FlatModel:
        """The task's model with these arguments, see `build_model`; its weights are whoever's loaded them last."""
        return self._models.get(_key(arguments), lambda: self._made(arguments, self.run_seed))

    def new_model(self, arguments: Mapping[str, Any]) -> FlatModel:
        """Freshly initialised: after torch.manual_seed(the seed), and so the same in every process."""
        model = self._made(arguments, self.seed)
        if self.seed != self.run_seed and model.layout.frozen:
            model.tell_frozen_beside(self._made(arguments, self.run_seed).layout)
        return model

    def require_keepable(self, arguments: Mapping[str, Any], weights: Tensors) -> None:
        """Tries the way through a model's file, once a process and model, so that no model is lost at the end.

        weights: of a model with these arguments. Cost: a model is made.
        Raises:
            ModelUnsupported: see `require_loadable`.
        """
        key = _key(arguments)
        if key not in self._keepable:
            layout = self.model(arguments).layout
            with seeded(derive(self.run_seed, "another drawing", 0), self.device):
                require_loadable(layout, weights, build_model(self.task, arguments))
            self._keepable.add(key)

    def _made(self, arguments: Mapping[str, Any], seed: int) -> FlatModel:
        with seeded(seed, self.device):
            return FlatModel(build_model(self.task, arguments), self.device)

    def stepper(self, arguments: Mapping[str, Any], optimizer: Mapping[str, Any]) -> Stepper:
        """An optimizer over that model's parameters. Raises OptimizerInvalid."""
        key = _key(arguments), _key(optimizer)
        return self._steppers.get(
            key, lambda: Stepper(self.model(arguments).layout, optimizer, on_cpu=self.device.type == "cpu")
        )

    def scheduled(self, scheduled: Scheduled, optimizer: Mapping[str, Any]) -> Mapping[str, Any]:
        """The options of this optimizer at this point of its schedule. Raises ScheduleInvalid, OptimizerInvalid."""
        key = _key(scheduled.schedule), _key(optimizer)
        schedule = self._schedules.get(key, lambda: Schedule(scheduled.schedule, optimizer))
        return schedule.at(scheduled.count)

    def prepared(self, what: Hashable, prepare: Callable[[], Mapping[str, float]]) -> Mapping[str, float]:
        """The figures of a preparation; the last one is not made again."""
        return self._prepared.get(what, prepare)

    def samples(self, split: Split) -> int:
        """How many there are."""
        return len(self.dataset(split))  # type: ignore[arg-type]  # torch's Dataset does not declare __len__

    def span(self, split: Split, start: int, count: int) -> range:
        """`count` of its samples from sample `start` on. Raises SamplesMissing: the run has counted more of them."""
        if start + count > (there := self.samples(split)):
            raise SamplesMissing(split, start + count, there)
        return range(start, start + count)

    def likeness(self, split: Split) -> Mapping[str, float]:
        """As a figure "likeness.<split>", what a few of its samples are; none, if they are not the same each time that
        they are read, or cannot be. Cost: see `likeness`, once."""
        if split not in self._likenesses:
            found = None
            with suppress(Exception):  # of the user's code, which will raise it where it counts
                read = partial(batch_of, self.dataset(split), collate=self.collate)
                found = likeness(read, self.samples(split), self.run_seed, near(self.dataset(split)))
            self._likenesses[split] = {} if found is None else {f"{LIKENESS}{split}": found}
        return self._likenesses[split]

    def order(self, epoch: int) -> Tensor:
        """The training samples' order in an epoch, int64 [samples]; not to be written to. Raises OrderInvalid."""
        count = self.samples(Split.TRAIN)
        if not has_own_order(self.task, self.dataset(Split.TRAIN)):
            return permutation(count, self.seed, epoch)
        seed = derive(self.seed, "epoch", epoch)
        return self._orders[epoch % 2].get(seed, lambda: self.shuffled(Split.TRAIN, torch.arange(count), seed))

    def shuffled(self, split: Split, samples: Tensor, seed: int) -> Tensor:
        """These samples, int64 [N], as an epoch has them: each once, or as the task says. Raises OrderInvalid."""
        if has_own_order(self.task, dataset := self.dataset(split)):
            return own_order(self.task, dataset, samples, seed)
        return samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(seed))]

    def clients(self, description: Partition) -> Clients:
        """The training samples of each simulated client; see `clients_of`. Cost: nothing for the last one asked."""
        return self._partitions.get(description, lambda: clients_of(description, self.dataset(Split.TRAIN)))

    def labels(self, split: Split) -> Tensor:
        """The class of each sample, int64 [samples]. Raises LabelsMissing; see `labels_of`."""
        return labels_of(self.dataset(split))

    def balanced(self, split: Split, samples: int) -> Tensor:
        """Indices of a few samples, drawn from the run's seed; see `balanced`. Where there are classes, all alike."""

        def drawn() -> Tensor:
            try:
                labels = self.labels(split)
            except LabelsMissing:
                labels = torch.zeros(self.samples(split), dtype=torch.int64)
            return balanced(labels, samples, self.seed)

        return self._proxies.get((split, samples), drawn)

    def drawn(self, split: Split, samples: int) -> Tensor:
        """Indices of so many samples, int64, rising, drawn from the run's seed; fewer are some of the same.

        Cost: nothing for the last ones asked.
        """

        def drawn() -> Tensor:
            generator = torch.Generator().manual_seed(derive(self.run_seed, "drawn", 0))
            return torch.randperm(self.samples(split), generator=generator)[:samples].sort().values

        return self._drawn.get((split, samples), drawn)

    def batch(self, split: Split, indices: Tensor) -> Any:
        """These samples, collated, on the device."""
        return batch_of(self.dataset(split), indices, self.device, self.collate)

    @property
    def collate(self) -> Collate:
        """The task's own, or torch's, in whose place a data set may make its batches at once."""
        own = self.task.collate
        return default_collate if getattr(own, "__func__", None) is Task.collate else own

    def batches(self, split: Split, indices: Tensor) -> Iterator[tuple[int, Any]]:
        """These samples in batches of `evaluation_batch`, each with its size."""
        parts = torch.split(indices, self.evaluation_batch)
        return ((len(part), self.batch(split, part)) for part in parts)

    def randomness(self) -> AbstractContextManager[None]:
        """While it is open, the global generators are a function of (seed, work id)."""
        return seeded(derive(self.seed, "work", self.work_id), self.device)

    @contextmanager
    def judging(self) -> Iterator[None]:
        """While it is open nothing is learnt: `randomness`, no gradients, and the precision of evaluations."""
        with self.randomness(), torch.no_grad(), autocast(self.evaluation_precision, self.device):
            yield

    def dataset(self, split: Split) -> Dataset[Any]:
        """What the task's data() gives, asked for once."""
        if split not in self._datasets:
            with seeded(self.run_seed, self.device):
                self._datasets[split] = self.task.data(split)
        return self._datasets[split]


def _key(settings: Mapping[str, Any]) -> str:
    return json.dumps(settings, sort_keys=True)
