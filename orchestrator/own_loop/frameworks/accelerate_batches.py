"""Balanced steps for a loop that uses Accelerate."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from copy import deepcopy
from typing import Any

from accelerate import Accelerator
from accelerate.data_loader import DataLoaderShard
from accelerate.utils import send_to_device, synchronize_rng_states
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.backup_workers import BackupWorkers
from ripieno.orchestrator.own_loop.balancing.balanced_epoch import Epoch
from ripieno.orchestrator.own_loop.balancing.balanced_loader import BalancedLoader
from ripieno.orchestrator.own_loop.balancing.balanced_step import Step
from ripieno.orchestrator.own_loop.balancing.loop_options import Options, warn_without_accumulation
from ripieno.orchestrator.own_loop.balancing.step_totals import StepTotals, compute_means
from ripieno.orchestrator.own_loop.frameworks.accelerate_loader import PreparedLoader, RemainingBatches
from ripieno.orchestrator.own_loop.replica.loop_replica import LoopReplica
from ripieno.private_names import get_private


def balance(
    loader: DataLoader[Any],
    model: nn.Module,
    accelerator: Accelerator,
    *,
    cost: Sequence[float] | Callable[[Any], float] | None = None,
) -> Iterable[Any]:
    """Divide each step's batches among the ranks, for a loop whose body uses `accelerator.accumulate(model)`.

    Ranks get different numbers of batches. Count steps and call collectives only if `accelerator.sync_gradients`.

    Args:
        loader: The loader that `accelerator.prepare` or `accelerator.skip_first_batches` returned.
        model: The model that `accelerator.prepare` returned.
        accelerator: Its `gradient_accumulation_steps` is the mean number of batches per rank in a step.
        cost: Each sample's cost in any unit, such as its length, as a sequence or a function of its index.

    Returns:
        This rank's batches in one epoch, as `BalancedBatches`. With backup workers and no accumulation, the loader.

    Raises:
        LoopError: The accelerator, the model or the loader is not supported. Iteration raises it if the ranks
            disagree, or if moving work would change the result.
    """
    has_backups = isinstance(model, BackupWorkers) and accelerator.num_processes > 1
    check_accelerator(accelerator, None if has_backups else model)
    plain = unwrap_loader(loader.loader if isinstance(loader, RemainingBatches) else loader)
    if plain is loader:
        raise LoopError("`balance` needs the loader that `accelerator.prepare` returned.")
    if not accelerator.gradient_state.sync_with_dataloader:
        raise LoopError("sync_with_dataloader=False is not supported by `balance`, whose steps end with the epoch.")
    options = Options(accelerator.gradient_accumulation_steps, cost, last_pass_ends_step=True)
    warn_without_accumulation("gradient_accumulation_steps", options.accumulate, accelerator.num_processes)
    if not has_backups:
        return BalancedBatches(loader, BalancedLoader(plain, model, options), accelerator)
    if options.accumulate == 1 and cost is None:
        return loader
    return _BackupBatches(loader, model, options, accelerator)


def check_accelerator(accelerator: Accelerator, ddp: nn.Module | None) -> None:
    """Raise LoopError unless the gradients are averaged once per step, over equally many batches of each rank.

    Args:
        ddp: The model that must contain a DDP, if any.
    """
    kind = accelerator.distributed_type.value
    unsupported = {
        f"Accelerate's {kind}": kind != "NO" and not kind.startswith("MULTI_"),
        "parallelism_config": getattr(accelerator, "parallelism_config", None) is not None,
        "even_batches=False": not accelerator.even_batches,
        "sync_each_batch=True": accelerator.gradient_state.plugin_kwargs.get("sync_each_batch"),
    }
    for name, is_set in unsupported.items():
        if is_set:
            raise LoopError(f"{name} is not supported with balanced steps. Remove it.")
    if ddp is None or accelerator.num_processes == 1:
        return
    if not any(isinstance(part, DistributedDataParallel) for part in ddp.modules()):
        raise LoopError("balanced steps need the DDP model that `accelerator.prepare` returns, but got another.")


def unwrap_loader(loader: Any) -> Any:
    """Return the DataLoader that gives a prepared loader this rank's batches. Other loaders stay as they are."""
    if isinstance(loader, DataLoaderShard):
        return loader.base_dataloader
    if hasattr(loader, "base_dataloader"):
        raise LoopError(
            "balancing moves samples by their index, so an IterableDataset and dispatch_batches=True are not "
            "supported. Use a map-style data set that each rank reads."
        )
    return loader


def synchronize_sampler(loader: Any) -> None:
    """Give all ranks the same order, as a prepared loader does when its iteration begins."""
    if getattr(loader, "rng_types", None) is not None:
        synchronize_rng_states(loader.rng_types, loader.synchronized_generator)


class BalancedBatches:
    """This rank's batches in one epoch, on the loader's device. Their number differs between ranks."""

    def __init__(self, loader: Any, steps: BalancedLoader, accelerator: Accelerator) -> None:
        self._loader = loader
        self._steps = steps
        self._accelerator = accelerator
        self._totals = StepTotals()
        self._is_spare = False  # the current batch does not count

    def log(self, **values: float | Tensor) -> None:
        """Add the current batch's numbers to `metrics`. Call it before `accelerator.backward`.

        Args:
            **values: Means over the batch, by name, such as `loss=loss`.

        Raises:
            LoopError: A value is not one number, or the step's last backward pass has begun.
        """
        if not self._is_spare:
            self._totals.log(values)

    @property
    def metrics(self) -> dict[str, float]:
        """The mean of each value from `log` over the step's global batch. Read it if `accelerator.sync_gradients`.

        Raises:
            LoopError: It is read before the step's last backward pass.
        """
        return compute_means(self._totals.read())

    def __iter__(self) -> Iterator[Any]:
        loader = self._loader
        self._require_between_steps()
        synchronize_sampler(loader)
        loader.set_epoch(loader.iteration)
        epoch, steps = self._steps._open_epoch()
        loader.begin()
        try:
            with closing(steps):
                for step in steps:
                    self._totals = epoch.source.totals
                    for batch in step:
                        is_last = epoch.work.is_last
                        loader.end_of_dataloader = is_last and step.index + 1 == len(self._steps)
                        yield from self._run_pass(batch, is_last=is_last)
            loader.iteration += 1
        finally:
            loader.end()

    def _require_between_steps(self) -> None:
        if self._accelerator.step % self._accelerator.gradient_accumulation_steps:
            raise LoopError("the accelerator is within an optimizer step. Save and resume only if `sync_gradients`.")

    def _run_pass(self, batch: Any, *, is_last: bool) -> Iterator[Any]:
        accelerator = self._accelerator
        count = accelerator.gradient_accumulation_steps
        accelerator.step = count - 1 if is_last else 0
        rates = self._list_learning_rates()
        if self._loader.device is not None:
            batch = send_to_device(batch, self._loader.device, non_blocking=accelerator.non_blocking)
        yield batch
        if accelerator.step % count != (0 if is_last else 1):
            raise LoopError("`balance` needs each batch to run in one `with accelerator.accumulate(model)` block.")
        if not is_last and self._list_learning_rates() != rates:
            raise LoopError(
                "the learning rate changed within a step, where ranks run different numbers of batches. Step the "
                "scheduler only if `accelerator.sync_gradients`."
            )

    def _list_learning_rates(self) -> list[float]:
        optimizers = get_private(self._accelerator, "_optimizers")
        groups = (group for optimizer in optimizers for group in optimizer.param_groups)
        return [float(group.get("lr") or 0) for group in groups]


class _BackupBatches(BalancedBatches):
    """The batches with `BackupWorkers`, where a rank may take over more of them, or miss a whole step.

    The loop's body updates the model only after a batch. For a missed step it gets one, whose forward pass runs, and
    whose `accelerator.backward` delivers the step's mean instead of computing a gradient.
    """

    def __init__(self, loader: Any, model: Any, options: Options, accelerator: Accelerator) -> None:
        prepared = loader.loader if isinstance(loader, RemainingBatches) else loader
        if not isinstance(prepared, PreparedLoader):
            raise LoopError(
                "with BackupWorkers, `balance` needs a loader that was prepared by BalancedAccelerator, or "
                "together with the model. To resume, use the method `accelerator.skip_first_batches`."
            )
        self._skipped = len(prepared) - len(loader)
        start_step, rest = divmod(self._skipped, options.accumulate)
        if rest:
            raise LoopError(f"`balance` cannot skip {self._skipped} batches. Skip whole steps of {options.accumulate}.")
        self._replica: LoopReplica = model._replica
        self._spare: list[Any] = []
        steps = BalancedLoader(prepared.plain, model, Options(options.accumulate, options.cost, start_step=start_step))
        super().__init__(prepared, steps, accelerator)

    def __iter__(self) -> Iterator[Any]:
        self._require_between_steps()
        epoch, steps = self._steps._open_epoch()
        with self._loader.run_pass(self._skipped), closing(steps):
            for step in steps:
                yield from self._run_step(epoch, step)

    def _run_step(self, epoch: Epoch, step: Step) -> Iterator[Any]:
        self._totals = epoch.source.totals
        replica = self._replica
        is_final = step.index + 1 == len(self._steps)
        is_updated = False
        for batch in step:
            is_last = epoch.work.is_last
            self._loader.end_of_dataloader = is_last and is_final
            yield from self._run_pass(batch, is_last=is_last)
            is_updated = not replica.is_open
            if is_updated != self._accelerator.sync_gradients:
                raise LoopError("`balance` needs one call of `accelerator.backward` for each batch.")
        if not is_updated:
            self._loader.end_of_dataloader = is_final
            yield from self._run_update()

    def _run_update(self) -> Iterator[Any]:
        tensors = self._replica.tensors
        gradients = [parameter.grad for parameter in tensors.parameters]
        buffers = {name: buffer.clone() for name, buffer in tensors.get_buffers().items()}
        tensors.module.zero_grad()

        def restore() -> None:
            tensors.set_buffers(buffers)
            for parameter, gradient in zip(tensors.parameters, gradients, strict=True):
                parameter.grad = gradient

        if not self._spare:
            plain = self._loader.plain
            first = list(plain.batch_sampler)[:1]  # the whole pass, which leaves its generator as on the other ranks
            self._spare = list(DataLoader(plain.dataset, batch_sampler=first, collate_fn=plain.collate_fn))
        self._is_spare = True
        try:
            with self._accelerator._replace_backward(restore):
                yield from self._run_pass(deepcopy(self._spare[0]), is_last=True)
        finally:
            self._is_spare = False
