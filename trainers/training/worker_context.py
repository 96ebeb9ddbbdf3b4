"""The context of a work item: the task, the seed, and per-process caches of models and data."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from copy import copy
from dataclasses import MISSING, dataclass, field, fields, replace
from functools import lru_cache, partial
from itertools import islice
from time import perf_counter
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, default_collate

from ripieno._shared.pass_sizes import EVALUATION
from ripieno.trainers.data.batch_collation import CPU, Collate, count_elements, load_batch, load_samples, move_batch
from ripieno.trainers.data.batch_loader import BatchLoader
from ripieno.trainers.data.class_agreement import require_same_classes
from ripieno.trainers.data.class_labels import list_classes, read_labels
from ripieno.trainers.data.client_partition import ClientIndices, Partition, partition_dataset
from ripieno.trainers.data.dataset_comparison import fingerprint_dataset
from ripieno.trainers.data.dataset_interface import conform_dataset
from ripieno.trainers.data.proxy_sampling import ProxySamples, reserve_proxy, sample_balanced, weigh_samples
from ripieno.trainers.data.scored_samples import read_strata, select_scored
from ripieno.trainers.data.sharded_dataset import count_random_access
from ripieno.trainers.errors import LabelsMissing, SamplesMissing, TaskArgumentsInvalid
from ripieno.trainers.mixed_precision import autocast
from ripieno.trainers.model_execution_options import Precision
from ripieno.trainers.model_interface import ModelInterface
from ripieno.trainers.models.discarded_models import DiscardedModels
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.model_construction import build_model
from ripieno.trainers.models.sharded_model_metadata import Outline, build_outline, build_without_values, get_state
from ripieno.trainers.models.supernet_module import Supernet
from ripieno.trainers.optimizing.functional_optimizer import Stepper
from ripieno.trainers.optimizing.lr_schedules import Schedule, Scheduled
from ripieno.trainers.rng_seeding import are_draws_secret, derive_seed, make_secret_rng, seed_rngs, seed_shared_rngs
from ripieno.trainers.secure_aggregation import Party
from ripieno.trainers.tasks.data_seeding import load_split
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.metric_accumulation import FINGERPRINT
from ripieno.trainers.tasks.sample_costs import read_sample_costs
from ripieno.trainers.tasks.sample_order import compute_custom_order, has_custom_order
from ripieno.trainers.tasks.task_arguments import TASK_ARGS, identify_task_args
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.tasks.task_loading import find_other_task_args, vary_task
from ripieno.trainers.tasks.task_on_device import view_on_device
from ripieno.trainers.tensors.allocator_tuning import release_freed_memory
from ripieno.trainers.tensors.device_transfer import copy_to_host
from ripieno.trainers.tensors.kept_values import KeptValues
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.training.batch_cutting import BatchCutter, split_plainly
from ripieno.trainers.training.batch_division import BatchDivision
from ripieno.trainers.training.dataset_costs import SampleCosts, open_sample_costs
from ripieno.trainers.training.epoch_batches import (
    MAX_STORED_ORDER,
    KeyedPermutation,
    get_block,
    make_permutation,
    split_into_micro_batches,
)
from ripieno.trainers.training.frozen_cache.cached_passes import FrozenCache
from ripieno.trainers.training.recent_tasks import RecentTasks
from ripieno.trainers.training.step_profiler import StepProfiler
from ripieno.trainers.weights.flat_parameter_layout import BUFFER, PARAMETERS
from ripieno.trainers.weights.model_file import require_loadable

if TYPE_CHECKING:
    from ripieno.trainers.distributed.rank_collectives import Ranks


EVALUATION_BATCH = 250
"""Default evaluation batch size."""

_SHARED_BY_TASKS = frozenset({
    "loaded", "division", "frozen_cache",
    "_models", "_first_weights", "_arguments", "_discarded", "_outlines", "_steppers", "_steps", "_tasks",
})  # fmt: skip
"""The state of a `Context` that all Task arguments share, so a process has one model. All other state is their own."""


_derive_cached = lru_cache(maxsize=4)(derive_seed)
_encode_key = json.JSONEncoder(sort_keys=True).encode  # `json.dumps` would build an encoder at every call


def _never_interrupted() -> bool:
    return False


def _keep_order(order: Tensor) -> Tensor:
    return order


def allocate_private(like: Tensors) -> Tensors:
    """Allocate output tensors in private memory, for values that do not leave this process."""
    return {name: torch.empty(tensor.shape, dtype=tensor.dtype) for name, tensor in like.items()}


class SingleItemCache[T]:
    """A cache of one item, which bounds memory when a search builds many models."""

    def __init__(self) -> None:
        self._held: tuple[Hashable, T] | None = None

    def get(self, key: Hashable, make: Callable[[], T]) -> T:
        if self._held is None or self._held[0] != key:
            self._held = None  # free the old item before building the new one
            self._held = (key, make())
        return self._held[1]

    def clear(self) -> None:
        self._held = None

    def find(self, key: Hashable) -> T | None:
        """Return the item if it has this key."""
        return self._held[1] if self._held is not None and self._held[0] == key else None


@dataclass(slots=True)
class LoadedBatches:
    """The time that a process has waited for batches, and the number of their tensors' elements."""

    seconds: float = 0.0
    elements: int = 0


@dataclass(slots=True)
class _Steps:
    seed: int | None = None  # seed of the current step's batches
    profiler: StepProfiler = field(default_factory=StepProfiler)


@dataclass(slots=True)
class Cuts:
    """A process's findings about grouping one task's samples by length.

    Attributes:
        costs: By the id of a dataset, which the entry keeps alive.
        choices: The cutters of `rebatch_choice`, or its reasons against one.
        latest: The cutter of the latest training step. Batches that are loaded ahead will probably get it too.
    """

    costs: dict[int, tuple[Dataset[Any], SampleCosts | None]] = field(default_factory=dict)
    choices: dict[Hashable, BatchCutter | str] = field(default_factory=dict)
    latest: BatchCutter | None = None


@dataclass(frozen=True, slots=True)
class Context:
    """Per-process state for running work items, one at a time.

    `for_work` returns a copy for one work item that shares the caches.

    Attributes:
        task: The user's task, as `view_on_device` returns it.
        seed: The run's seed in [0, 2^63), or the one passed to `with_seed`.
        device: The device on which models run. A work item's input and output values are on the CPU.
        work_id: The id of the current work item.
        interrupted: Returns whether the work item has been canceled.
        room: Allocates output tensors with the names, shapes and dtypes of its argument.
        evaluation_batch: The batch size of evaluation passes.
        evaluation_precision: The autocast precision of evaluation passes.
        hook_batch_size: The batch size of `Task.initialise`, if it is not the run's.
        ranks: This process's place in its gang, if it is in one.
        is_site: This process belongs to a real site, so its work items run within `keep_draws_secret`.
        share_order: Returns rank 0's secret order of samples in all processes of a site.
        unmasked_update: A site's update and metrics in the present round of secure aggregation.
        loaded: The totals of all calls of `batch`.
        division: Divides the batches that do not fit in memory.
        frozen_cache: Replaces leading frozen blocks by their stored outputs.
    """

    task: Task
    seed: int
    device: torch.device = CPU
    work_id: int = 0
    interrupted: Callable[[], bool] = _never_interrupted
    room: Callable[[Tensors], Tensors] = allocate_private
    evaluation_batch: int = EVALUATION_BATCH
    evaluation_precision: Precision = "float32"
    hook_batch_size: int | None = None
    ranks: Ranks | None = None
    is_site: bool = False
    share_order: Callable[[Tensor], Tensor] = _keep_order
    parties: dict[str, Party] = field(default_factory=dict)  # secure aggregation state, by site
    unmasked_update: SingleItemCache[tuple[Tensor, Mapping[str, float]]] = field(default_factory=SingleItemCache)
    site_states: dict[int, Tensors] = field(default_factory=dict)  # a site's client state after its latest rounds
    class_range: SingleItemCache[tuple[int, int]] = field(default_factory=SingleItemCache)  # of the training labels
    loaded: LoadedBatches = field(default_factory=LoadedBatches)
    division: BatchDivision = field(default_factory=BatchDivision)
    frozen_cache: FrozenCache = field(default_factory=FrozenCache)
    cuts: Cuts = field(default_factory=Cuts)
    _run_seed: int | None = None  # set if `seed` differs from the run's seed
    _models: SingleItemCache[FlatModel] = field(default_factory=SingleItemCache)
    _first_weights: WeakKeyDictionary[FlatModel, Tensors] = field(default_factory=WeakKeyDictionary)
    _arguments: WeakKeyDictionary[FlatModel, dict[str, Any]] = field(default_factory=WeakKeyDictionary)
    _discarded: DiscardedModels = field(default_factory=DiscardedModels)
    _outlines: SingleItemCache[Outline] = field(default_factory=SingleItemCache)
    _keepable: set[str] = field(default_factory=set)
    _steppers: SingleItemCache[Stepper] = field(default_factory=SingleItemCache)
    _schedules: SingleItemCache[Schedule] = field(default_factory=SingleItemCache)
    _has_whole_splits: bool = False
    _datasets: dict[Split, Dataset[Any]] = field(default_factory=dict)
    _scored: dict[Split, Dataset[Any]] = field(default_factory=dict)
    _loaders: dict[tuple[Split, int], BatchLoader] = field(default_factory=dict)
    _steps: _Steps = field(default_factory=_Steps)
    _orders: tuple[SingleItemCache[Tensor], SingleItemCache[Tensor]] = field(
        default_factory=lambda: (SingleItemCache(), SingleItemCache())
    )
    _costs: SingleItemCache[Tensor | None] = field(default_factory=SingleItemCache)
    _partitions: SingleItemCache[ClientIndices] = field(default_factory=SingleItemCache)
    _proxies: SingleItemCache[ProxySamples] = field(default_factory=SingleItemCache)
    _drawn: SingleItemCache[Tensor] = field(default_factory=SingleItemCache)
    _prepared: SingleItemCache[Mapping[str, float]] = field(default_factory=SingleItemCache)
    _fingerprints: dict[Split, Mapping[str, float]] = field(default_factory=dict)
    _interfaces: dict[Split, ModelInterface] = field(default_factory=dict)
    _tasks: RecentTasks[dict[str, Any]] = field(default_factory=RecentTasks)
    _varied: str = ""  # identifies the task's arguments, if they are not the run's

    def __post_init__(self) -> None:
        object.__setattr__(self, "task", view_on_device(self.task, self.device))

    def for_model(self, arguments: Mapping[str, Any]) -> Context:
        """Return the context of a trial with these model arguments: other `task_args.*` have their own Task and data.

        Raises:
            TaskArgumentsInvalid: See `convert_task_args`. Errors of the task's `__init__` pass through.
        """
        changes = {name: value for name, value in arguments.items() if name.startswith(TASK_ARGS)}
        if not changes or (task_args := find_other_task_args(self.task, changes)) is None:
            return self
        if self.is_site:
            raise TaskArgumentsInvalid(dict.fromkeys(task_args, "a site keeps the arguments with which it has joined"))

        def make_state() -> dict[str, Any]:
            own = (each for each in fields(Context) if each.name not in _SHARED_BY_TASKS)
            state = {each.name: each.default_factory() for each in own if each.default_factory is not MISSING}
            return state | {"task": vary_task(self.task, task_args)}

        key = identify_task_args(task_args)
        return replace(self, _varied=key, **self._tasks.get(key, make_state))

    def close_loaders(self) -> None:
        """End the loader processes. The next batch starts new ones."""
        while self._loaders:
            self._loaders.popitem()[1].close()

    def _make_model_key(self, arguments: Mapping[str, Any]) -> str:
        return self._varied + _make_cache_key(arguments)

    def for_work(self, work_id: int) -> Context:
        """Return the context for the work item with this id."""
        return replace(self, work_id=work_id)

    def to(self, device: torch.device) -> Context:
        """Return a context for this device. It shares the datasets, but not the models."""
        if device == self.device:
            return self
        caches: dict[str, Any] = {"_models": SingleItemCache(), "_steppers": SingleItemCache()}
        return replace(self, device=device, division=self.division.copy_settings(), **caches)

    def with_seed(self, seed: int) -> Context:
        """Return a context with another seed. Datasets keep theirs, and frozen parameters the run's."""
        return replace(self, seed=seed, _run_seed=self.run_seed)

    def with_whole_splits(self) -> Context:
        """Return a context whose splits include the samples that are not scored, such as the proxy set."""
        return replace(self, _has_whole_splits=True, _fingerprints={})

    @property
    def run_seed(self) -> int:
        return self.seed if self._run_seed is None else self._run_seed

    @property
    def kept(self) -> KeptValues:
        """The values that stay on the device between work items."""
        return self.division.kept

    def upload_weights(self, weights: Tensors) -> Tensors:
        """Return read-only weights whose parameters and buffers are on the device, unless it lacks the memory."""
        if self.device.type == "cpu":
            return weights
        buffers = (name for name in weights if name.startswith(BUFFER))
        return self.kept.upload("weights", weights, self.device, [PARAMETERS], buffers)

    def model(self, arguments: Mapping[str, Any]) -> FlatModel:
        """Return the cached model for these arguments (see `build_model`), with whichever weights were last loaded."""
        self._discarded.collect()
        return self._models.get(self._make_model_key(arguments), lambda: self._build_resident_model(arguments))

    def release_model(self) -> None:
        """Drop the cached model and its optimizer."""
        self._models.clear()
        self._steppers.clear()

    def find_model_with_base(self, arguments: Mapping[str, Any]) -> FlatModel | None:
        """Return the cached model if it has these arguments and a frozen base, which no second model should load."""
        model = self._models.find(self._make_model_key(arguments))
        return model if model is not None and model.has_base else None

    def find_resident(self, module: nn.Module) -> tuple[str, FlatModel] | None:
        """Return the key of the cached model's arguments and that model, if this is its module and no supernet."""
        for model, arguments in () if isinstance(module, Supernet) else self._arguments.items():
            if model.module is module and self._models.find(key := self._make_model_key(arguments)) is model:
                return key, model
        return None

    def rebuild_weights(self, model: FlatModel) -> Tensors:
        """Return the cached model's first weights under the run's seed, read-only. Nothing is added to the device."""
        if model in self._first_weights:
            return self._first_weights[model]
        task = copy(self.task)  # it may keep the model that it has built
        return model.layout.flatten_state(_build_state(task, self._arguments[model], self.run_seed, self.device))

    def make_first_weights(self, arguments: Mapping[str, Any]) -> Tensors:
        """Return the weights of `new_model`.

        Cost: Builds one model, unless the cached one has a frozen base and this is the run's seed. Beside such a base,
            the new model stays where `Task.model` puts it.
        """
        if (model := self.find_model_with_base(arguments)) is None:
            return self.new_model(arguments).weights()
        if self.seed == self.run_seed and model in self._first_weights:
            return {name: tensor.clone() for name, tensor in self._first_weights[model].items()}
        weights = copy_to_host(model.layout.flatten_state(_build_state(self.task, arguments, self.seed, self.device)))
        release_freed_memory()
        return weights

    @contextmanager
    def lend_new_model(self, arguments: Mapping[str, Any]) -> Iterator[FlatModel]:
        """Yield a model for a trial pass. It is discarded afterwards, unless it has a frozen base."""
        cached = self._models.find(self._make_model_key(arguments))
        model = self.model(arguments) if cached is None or cached.has_base else self.new_model(arguments)
        try:
            yield model
        finally:
            model.module.zero_grad()
            if cached is None and not model.has_base:
                self._models.clear()

    def outline(self, arguments: Mapping[str, Any]) -> Outline:
        """Return the model's module and layout, for work that runs no pass. A sharded model is not built in memory."""
        if self.task._compute.shards_weights:
            key = self._make_model_key(arguments)
            return self._outlines.get(key, lambda: build_outline(self.task, arguments, self.run_seed))
        model = self.model(arguments)
        return Outline(model.module, model.layout)

    def new_model(self, arguments: Mapping[str, Any]) -> FlatModel:
        """Build a new model after `torch.manual_seed(seed)`, so that it is identical in every process."""
        model = self._build_flat_model(arguments, self.seed)
        if self.seed != self.run_seed and model.layout.frozen:
            model.rebase_frozen(self._build_flat_model(arguments, self.run_seed).layout)
        return model

    def require_keepable(self, arguments: Mapping[str, Any], weights: Tensors) -> None:
        """Check once per process that the weights can be loaded into a new model, before any training.

        Raises:
            ModelUnsupported: See `require_loadable`.
        Cost: Builds one model, unless the cached one has a frozen base. That one is checked instead.
        """
        key = self._make_model_key(arguments)
        if key in self._keepable:
            return
        if model := self.find_model_with_base(arguments):
            model.require_reloadable(weights)
        else:
            layout, seed = self.outline(arguments).layout, derive_seed(self.run_seed, "another drawing", 0)
            build = partial(build_without_values, seed=seed) if self.task._compute.shards_weights else build_model
            with seed_shared_rngs(seed, self.device):
                require_loadable(layout, weights, build(self.task, arguments))
        self._keepable.add(key)

    def _build_resident_model(self, arguments: Mapping[str, Any]) -> FlatModel:
        rebuild = partial(_build_state, self.task, dict(arguments), self.run_seed, self.device)
        model = self._build_flat_model(arguments, self.run_seed, rebuild)
        self._arguments[model] = dict(arguments)
        if model.has_base:
            release_freed_memory()
            if 2 * model.layout.size <= model.layout.parameters:  # else their copy would cost more than it saves
                self._first_weights[model] = model.weights()
        return model

    def _build_flat_model(
        self, arguments: Mapping[str, Any], seed: int, rebuild: Callable[[], Tensors] | None = None
    ) -> FlatModel:
        self._discarded.collect()
        with seed_shared_rngs(seed, self.device):
            model = FlatModel(build_model(self.task, arguments), self.device, rebuild)
        if self.device.type != "cpu":
            self._discarded.watch(model)
        return model

    def stepper(self, arguments: Mapping[str, Any], optimizer: Mapping[str, Any]) -> Stepper:
        """Return the cached optimizer over that model's flat parameters. Raises OptimizerInvalid."""
        key = self._make_model_key(arguments), _make_cache_key(optimizer)
        return self._steppers.get(
            key,
            lambda: Stepper(self.outline(arguments).layout.drop_values(), optimizer, on_cpu=self.device.type == "cpu"),
        )

    def scheduled(self, scheduled: Scheduled, optimizer: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the optimizer's options at this point of the schedule. Raises ScheduleInvalid, OptimizerInvalid."""
        key = _make_cache_key(scheduled.schedule), _make_cache_key(optimizer)
        schedule = self._schedules.get(key, lambda: Schedule(scheduled.schedule, optimizer))
        return schedule.at(scheduled.count)

    def prepare_once(self, key: Hashable, prepare: Callable[[], Mapping[str, float]]) -> Mapping[str, float]:
        """Return the metrics of `prepare`, which is skipped if `key` equals the previous key."""
        return self._prepared.get(key, prepare)

    def samples(self, split: Split) -> int:
        """Return the number of samples in a split."""
        return len(self.dataset(split))  # type: ignore[arg-type]  # torch's Dataset does not declare __len__

    def span(self, split: Split, start: int, count: int) -> range:
        """Return the range of `count` samples from `start`. Raises SamplesMissing if the split is too short."""
        if start + count > (available := self.samples(split)):
            raise SamplesMissing(split, start + count, available)
        return range(start, start + count)

    def fingerprint_split(self, split: Split) -> Mapping[str, float]:
        """Return a cached fingerprint of a few samples as the metric "likeness.<split>".

        The result is empty if the samples cannot be read or differ between reads, or if the task's arguments are not
        the run's, since a run records one fingerprint for each split.
        """
        if self._varied:
            return {}
        if split not in self._fingerprints:
            found = None
            with suppress(Exception):  # from the user's code, which will raise it again during the real work
                read = partial(load_batch, self.dataset(split), collate=self.get_collate(split))
                found = fingerprint_dataset(
                    read, self.samples(split), self.run_seed, count_random_access(self.dataset(split))
                )
            self._fingerprints[split] = {} if found is None else {f"{FINGERPRINT}{split}": found}
        return self._fingerprints[split]

    def order(self, epoch: int) -> Tensor | KeyedPermutation:
        """Return the read-only order of the training samples in an epoch, int64 [samples]. Raises OrderInvalid."""
        count = self.samples(Split.TRAIN)
        if not are_draws_secret() and not has_custom_order(self.task, self.dataset(Split.TRAIN)):
            if count > MAX_STORED_ORDER:
                return KeyedPermutation(count, derive_seed(self.seed, "epoch", epoch))
            return make_permutation(count, self.seed, epoch)
        seed = derive_seed(self.seed, "epoch", epoch)
        return self._orders[epoch % 2].get(seed, lambda: self.shuffled(Split.TRAIN, torch.arange(count), seed))

    def block(self, epoch: int, number: int, batch_size: int, drop_last: bool) -> Tensor:
        """Return the sample indices of one training batch of an epoch. Raises BlockMissing."""
        return get_block(self.order(epoch), number, batch_size, drop_last)

    def sample_costs(self) -> Tensor | None:
        """Return the cost of each training sample, float64 [samples], or None. Raises CostsInvalid."""
        data = self.dataset(Split.TRAIN)
        return self._costs.get(0, lambda: read_sample_costs(self.task, data, self.samples(Split.TRAIN)))

    def open_costs(self, split: Split, *, is_required: bool = False) -> SampleCosts | None:
        """Return the cached result of `open_sample_costs` for a split of `Task.data`."""
        if id(data := self.dataset(split)) not in self.cuts.costs:
            self.cuts.costs[id(data)] = data, open_sample_costs(self.task, data, is_required=is_required)
        return self.cuts.costs[id(data)][1]

    def leave_step(self) -> Context:
        """Return a context whose batches do not depend on the present step or trial, and do not count as theirs."""
        return replace(self, seed=self.run_seed, loaded=LoadedBatches(), _steps=_Steps())

    def split_step(
        self, indices: Tensor, micro_batch_size: int | None, cutter: BatchCutter | None = None
    ) -> Sequence[Tensor]:
        """Return the micro-batches that this process runs for a step's samples."""
        if cutter:
            parts = cutter.cut(split_plainly(indices, micro_batch_size, self.ranks))
            return parts[self.ranks.rank if self.ranks else 0]
        split = self.ranks.split_step if self.ranks else split_into_micro_batches
        return split(indices, micro_batch_size)

    def shuffled(self, split: Split, samples: Tensor, seed: int) -> Tensor:
        """Return the samples (int64 [N]) shuffled, or in the task's custom order. Raises OrderInvalid."""
        if has_custom_order(self.task, dataset := self.dataset(split)):
            return self.share_order(compute_custom_order(self.task, dataset, samples, seed))
        if are_draws_secret():
            return self.share_order(samples[torch.from_numpy(make_secret_rng().permutation(len(samples)))])
        return samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(seed))]

    def clients(self, description: Partition) -> ClientIndices:
        """Return the training samples of each simulated client; see `partition_dataset`. The last result is cached."""
        train = self.dataset(Split.TRAIN)
        return self._partitions.get(description, lambda: partition_dataset(description, train, self.task._read_class))

    def labels(self, split: Split) -> Tensor:
        """Return the class of each sample, int64 [samples]. Raises LabelsMissing; see `read_labels`."""
        return read_labels(self.dataset(split))

    def draw_proxy(self, split: Split, samples: int, balanced: bool = True, simulated: bool = False) -> ProxySamples:
        """Draw a seeded subset of a split, class-balanced if the split has labels. The last result is cached.

        Unless `balanced`, it is weighted to follow the split. The training labels are read only if `simulated`.
        The indices are those of the whole split.
        """
        data, options = self.whole_dataset(split), self.task._compute.splits

        def draw() -> ProxySamples:
            labels, known = torch.zeros(self.with_whole_splits().samples(split), dtype=torch.int64), set[int]()
            with suppress(LabelsMissing):
                labels = read_labels(data, binary=not balanced)
                if simulated:
                    train = self.dataset(Split.TRAIN)
                    known = list_classes(train, count_random_access(train))
                elif labels.unique().tolist() in ([0], [1]):
                    known = {0, 1}
            if split is Split.VALIDATION and options.proxy_samples:
                strata = read_strata(data) if balanced else labels
                indices, _ = reserve_proxy(strata, min(samples, options.proxy_samples), options.seed or 0)
            else:
                indices = sample_balanced(labels, samples, self.seed)
            drawn = weigh_samples(indices, labels, known)
            return ProxySamples(indices, labels[indices], None, drawn.missing) if balanced else drawn

        return self._proxies.get((self.seed, split, samples, balanced, simulated), draw)

    def sample_subset(self, split: Split, samples: int) -> Tensor:
        """Return the sorted indices of a seeded random subset. Smaller subsets are contained in larger ones.

        The last result is cached.
        """

        def draw() -> Tensor:
            generator = torch.Generator().manual_seed(derive_seed(self.run_seed, "drawn", 0))
            return torch.randperm(self.samples(split), generator=generator)[:samples].sort().values

        return self._drawn.get((split, samples), draw)

    def batch(self, split: Split, indices: Tensor) -> Any:
        """Return these samples, collated and on the device.

        Within a step of `iter_steps`, random transforms have that step's seed. Otherwise they use the global RNGs.
        """
        started_s = perf_counter()
        batch = self._load_batch(split, indices, self._steps.seed)
        self.loaded.seconds += perf_counter() - started_s
        self.loaded.elements += count_elements(batch)
        return batch

    def iter_steps(
        self, split: Split, steps: Iterable[tuple[int, Tensor]], micro_batch_size: int | None = None
    ) -> Iterator[Tensor]:
        """Yield the sample indices of each training step, while loader processes read the following steps' batches.

        Args:
            split: The split that `batch` will be called with.
            steps: Pairs of an epoch and sample indices. The epoch and the samples seed a batch's random transforms.
            micro_batch_size: The size of the parts in which each step will be loaded.
        """
        options = self.task._compute
        micro_batch_size = self.division.get_training_size(micro_batch_size)
        seeded = ((indices, _derive_cached(self.seed, "transforms", epoch)) for epoch, indices in steps)

        def divide(step: Tensor) -> Sequence[Tensor]:
            return self.split_step(step, micro_batch_size, self.cuts.latest if split is Split.TRAIN else None)

        for indices, seed in self._read_ahead(split, seeded, divide):
            self._steps.seed = seed
            if options.profile is not None:
                self._steps.profiler.begin_step(options.profile)
            yield indices

    def begin_work(self, work_id: int) -> Context:
        """Return `for_work(work_id)`, after forgetting the previous work item's step."""
        self._steps.seed = None
        return self.for_work(work_id)

    def _read_ahead(
        self, split: Split, steps: Iterator[tuple[Tensor, int]], divide: Callable[[Tensor], Sequence[Tensor]]
    ) -> Iterator[tuple[Tensor, int]]:
        depth = self.task._compute.loader.depth
        window = deque(islice(steps, depth + 1))
        while window:
            if depth:
                self._get_loader(split).prefetch([(part, seed) for step, seed in window for part in divide(step)])
            yield window.popleft()
            window.extend(islice(steps, 1))

    def _load_batch(self, split: Split, indices: Tensor, seed: int | None) -> Any:
        if seed is None:
            return load_batch(self.dataset(split), indices, self.device, self.get_collate(split))
        return move_batch(self._get_loader(split).load(indices, seed), self.device)

    def _get_loader(self, split: Split) -> BatchLoader:
        data = self.dataset(split)
        if (key := (split, id(data))) not in self._loaders:
            self._loaders[key] = BatchLoader(data, self.get_collate(split), self.device, self.task._compute.loader)
        return self._loaders[key]

    @property
    def collate(self) -> Collate:
        """The task's collate function, or `default_collate`, which lets a dataset build whole batches itself."""
        collate = self.task.collate
        return default_collate if getattr(collate, "__func__", None) is Task.collate else collate

    def get_collate(self, split: Split) -> Collate:
        return default_collate if self.collate is default_collate else self.task._bind_split(split).collate

    def locate(self, split: Split, indices: Tensor) -> tuple[Split, Tensor]:
        """Return the split of `Task.data` that has these samples, and their indices in it."""
        return split, indices

    def load_samples(self, split: Split, indices: Tensor) -> tuple[list[Any], Collate]:
        """Return these samples, and the function that makes a batch on the device of any of them."""
        split, indices = self.locate(split, indices)
        collate = self.get_collate(split)
        return load_samples(self.dataset(split), indices), lambda samples: move_batch(collate(samples), self.device)

    def count_evaluation_passes(self, samples: int) -> int:
        """Return the length of `batches` for this many samples."""
        return len(self.split_evaluation(torch.arange(samples))) if samples else 0

    def split_evaluation(self, indices: Tensor) -> list[Tensor]:
        """Return the samples of each of `batches`."""
        size = self.division.get_evaluation_size(self.evaluation_batch)
        batches = indices.split(self.evaluation_batch) if self.division.is_compared(EVALUATION) else [indices]
        return [part for batch in batches for part in batch.split(size)]

    def batches(self, split: Split, indices: Tensor) -> Iterator[tuple[int, Any]]:
        """Yield (size, batch) for these samples in batches of `evaluation_batch`, or in parts of those that fit.

        A result that may depend on a batch's other samples needs `divided_evaluation`.
        """
        split, indices = self.locate(split, indices)
        self.division.plan_evaluation(len(indices), self.evaluation_batch)
        yield from self.load_passes(split, self.split_evaluation(indices))

    def load_passes(self, split: Split, parts: Iterable[Tensor]) -> Iterator[tuple[int, Any]]:
        """Yield (size, batch) for evaluation passes, whose split and samples are those that `locate` returns."""
        for part, seed in self._read_ahead(split, ((part, self.run_seed) for part in parts), lambda part: [part]):
            yield len(part), self._load_batch(split, part, seed)

    def randomness(self, work_id: int | None = None) -> AbstractContextManager[None]:
        """Return a context manager that seeds the global RNGs from the seed and a work id, by default the own."""
        return seed_rngs(derive_seed(self.seed, "work", self.work_id if work_id is None else work_id), self.device)

    @contextmanager
    def evaluation_mode(self) -> Iterator[None]:
        """Enter evaluation: seeded RNGs, no gradients, and the evaluation precision."""
        self._steps.profiler.finish()  # the run may have no further step
        with (
            self.randomness(),
            torch.no_grad(),
            autocast(self.evaluation_precision, self.device),
            self.division.guard_evaluation(),
        ):
            yield

    def dataset(self, split: Split) -> Dataset[Any]:
        """Return a split. Validation and test have only the samples that may score a model. Raises ClassesDiffer."""
        if self._has_whole_splits:
            return self.whole_dataset(split)
        if split not in self._scored:
            self._scored[split] = select_scored(Split(split), self.whole_dataset, self.task._compute.splits)
        return self._scored[split]

    def whole_dataset(self, split: Split) -> Dataset[Any]:
        """Return the cached result of `Task.data`. Raises ClassesDiffer."""
        if split not in self._datasets:
            with seed_shared_rngs(self.run_seed, self.device):  # for a task without a data seed
                data = conform_dataset(self.task, load_split(self.task, split, self.device))
            self._require_same_classes({**self._datasets, split: data})
            self._datasets[split] = data
        return self._datasets[split]

    def _require_same_classes(self, datasets: Mapping[Split, Dataset[Any]]) -> None:
        """`predict` needs no check, since it matches the labels to the model's classes by name."""
        task = self.task
        if not task._compute.predicts:
            named = {f"{type(task).__name__}.data({split})": data for split, data in datasets.items()}
            require_same_classes(named, shares_head=not (task._has_custom_loss or task._has_custom_metrics))


def _build_state(task: Task, arguments: Mapping[str, Any], seed: int, device: torch.device) -> Tensors:
    """Return the tensors of a new model, whichever mode the caller is in."""
    with seed_shared_rngs(seed, device), torch.enable_grad(), torch.autocast(device.type, enabled=False):
        return get_state(build_model(task, arguments))


def _make_cache_key(settings: Mapping[str, Any]) -> str:
    return _encode_key(settings)
