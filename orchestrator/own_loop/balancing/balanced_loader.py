"""`balance`, and the iterable of steps that it returns."""

from __future__ import annotations

import atexit
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import suppress
from math import ceil
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from torch import nn
from torch.utils.data import DataLoader

from ripieno.orchestrator.own_loop.backup_workers import BackupWorkers
from ripieno.orchestrator.own_loop.balancing.backends import select_backend
from ripieno.orchestrator.own_loop.balancing.backup_epochs import BackupEpochs
from ripieno.orchestrator.own_loop.balancing.balanced_epoch import Epoch, ModelState
from ripieno.orchestrator.own_loop.balancing.balanced_step import Step
from ripieno.orchestrator.own_loop.balancing.loop_options import Options

_states = WeakKeyDictionary[nn.Module, ModelState]()
_epochs = WeakValueDictionary[int, Generator[Step, None, None]]()  # the running one of each model, by its ID


@atexit.register
def _close_epochs() -> None:
    """Tell the other ranks that this one has left, even if the script has kept its iterator."""
    for steps in list(_epochs.values()):
        with suppress(ValueError):  # another thread is running it
            steps.close()


def balance(
    loader: DataLoader[Any],
    model: nn.Module,
    *,
    accumulate: int = 1,
    cost: Sequence[float] | Callable[[Any], float] | None = None,
    tokens: Sequence[float] | Callable[[Any], float] | None = None,
    split: float | None = None,
    multiple: int = 1,
    start_step: int = 0,
    whole_epochs: bool = True,
) -> BalancedLoader:
    """Divide each step's global batch among the ranks by its cost and their speed, so that they end together.

    A step consists of the next `accumulate` batches of every rank's loader. Its gradient is that of the mean of their
    losses, also in a shorter last step. Measured speeds stay with the model, so you may call this in every epoch.

    Args:
        loader: This rank's loader of a map-style data set, which must be the same on all ranks.
        model: The module that the loop calls: DDP, FSDP2, tensor-parallel, a DeepSpeed engine, `BackupWorkers`, or a
            plain module.
        accumulate: The number of batches per rank in an optimizer step.
        cost: Each sample's cost in any unit, such as its length, as a sequence or a function of its index.
        tokens: Each sample's number of terms in the loss, in the same form. The gradient is then that of the mean over
            all tokens of the step, if a batch's loss is the mean over its own.
        split: Move samples instead of whole batches. The value caps a batch, as a multiple of its usual size.
        multiple: With `split`, the size of every batch that is changed is a multiple of this.
        start_step: The number of steps to leave out of the first epoch, without loading them.
        whole_epochs: See `BackupWorkers.share`. It matters only where gradients are skipped; otherwise an epoch has
            every batch and its usual number of steps.

    Returns:
        An iterable of one epoch's steps, which all ranks must iterate together.

    Raises:
        LoopError: An argument is invalid, or the model or loader is not supported. Iteration raises it if the ranks
            disagree, or if moving work would change the result.
    """
    options = Options(accumulate, cost, tokens, split, multiple, start_step, whole_epochs=whole_epochs)
    return BalancedLoader(loader, model, options)


class BalancedLoader:
    """The iterable that `balance` returns. Its length is the number of steps in a whole epoch."""

    def __init__(self, loader: DataLoader[Any], model: nn.Module, options: Options) -> None:
        options.check_loader(loader)
        self._loader = loader
        self._options = options
        self._model = model
        self._start_step = options.start_step
        replica = model._replica if isinstance(model, BackupWorkers) else None
        self._epochs = _Epochs(loader, model, options) if replica is None else BackupEpochs(replica, loader, options)

    def __len__(self) -> int:
        return ceil(len(self._loader) / self._options.accumulate)

    def __iter__(self) -> Iterator[Step]:
        key = id(self._model)
        if (earlier := _epochs.get(key)) is not None:
            earlier.close()
        steps = self._epochs.iterate(self._start_step)
        _epochs[key] = steps
        self._start_step = 0
        return steps

    @property
    def speeds(self) -> list[float]:
        """Each rank's measured speed over the median rank's. It is 1 unless the rank differs lastingly."""
        return self._epochs.speeds


class _Epochs:
    """The epochs of one loader, for a model whose gradients another library averages."""

    def __init__(self, loader: DataLoader[Any], model: nn.Module, options: Options) -> None:
        self._loader = loader
        self._options = options
        self._backend = select_backend(model, options.accumulate)
        if model not in _states:
            _states[model] = ModelState(self._backend.create_exchange())
        self._state = _states[model]

    def iterate(self, start_step: int) -> Generator[Step, None, None]:
        return Epoch(self._loader, self._backend, self._options, self._state, start_step).iterate()

    @property
    def speeds(self) -> list[float]:
        return self._state.list_speeds()
