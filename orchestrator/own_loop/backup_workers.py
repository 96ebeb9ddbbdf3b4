"""The wrapper that replaces DistributedDataParallel."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import msgspec
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from ripieno.orchestrator.core.engine_interfaces import Quorum
from ripieno.orchestrator.errors import LoopError
from ripieno.orchestrator.own_loop.backward_hooks import BackwardHooks
from ripieno.orchestrator.own_loop.default_process_group import connect_rank
from ripieno.orchestrator.own_loop.loop_replica import LoopReplica
from ripieno.orchestrator.own_loop.model_tensors import require_supported
from ripieno.orchestrator.own_loop.shared_loader import SharedLoader
from ripieno.orchestrator.quorum import Dynamic, Full, Static

MAX_LAG = 16


class BackupWorkers(nn.Module):
    """A replacement for `DistributedDataParallel` that skips stragglers and survives lost ranks.

    `backward` returns with the same mean gradient on every rank. A rank that was skipped catches up by running the
    missed iterations without the model: the forward pass then repeats its last output.

    Args:
        module: The model, on its device. It is available as `module`.
        *state: The optimizer, and all else that a new rank must copy from a peer; see `register`.
        quorum: "dynamic", "full", or the number of gradients that each step waits for.
        max_lag: The most steps that a rank may fall behind. It keeps one gradient in host memory for each.

    Raises:
        LoopError: The model is unsupported, the ranks have different models, or an argument is invalid.
    """

    def __init__(self, module: nn.Module, *state: Any, quorum: str | int = "dynamic", max_lag: int = MAX_LAG) -> None:
        super().__init__()
        require_supported(module)
        policy = _make_quorum(quorum)
        if type(max_lag) is not int or max_lag < 2:
            raise LoopError(f"max_lag is {max_lag!r}, but must be a number of steps, at least 2.")
        self.module, rank = module, connect_rank()
        self._replica = None if rank is None else LoopReplica(rank, module, policy, max_lag)
        self._hooks = self._replica or BackwardHooks(module)
        self.register(*state)

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Call the model.

        Args:
            *args: Its positional arguments.
            **kwargs: Its keyword arguments.

        Returns:
            Its output.
        """
        return self._hooks.call(self.module, args, kwargs, is_training=self.module.training)

    def register(self, *state: Any) -> None:
        """Add to the state that a new rank copies from a peer. Call it on all ranks, before the loop.

        Args:
            *state: Dicts, or objects with `state_dict` and `load_state_dict`, such as schedulers and `GradScaler`.

        Raises:
            LoopError: An object is neither.
        """
        for item in state:
            if self._replica is not None and item is not None:
                self._replica.register(item)

    def share(
        self, loader: DataLoader[Any], *, whole_epochs: bool = True, catch_up: Callable[[], object] | None = None
    ) -> DataLoader[Any] | SharedLoader:
        """Let the other ranks train on the batches of a slow or lost rank.

        Args:
            loader: The training loader, with a `DistributedSampler`.
            whole_epochs: True: an epoch uses every batch once, and may take more than `len(loader)` iterations.
                False: it takes `len(loader)` iterations, and may leave batches out.
            catch_up: A function that does all that the loop does with a gradient, such as clipping and stepping the
                optimizer. A skipped rank calls it for its missed steps, instead of running the loop's body.

        Returns:
            The loader to iterate over.

        Raises:
            LoopError: The loader cannot read another rank's batches.
        """
        return loader if self._replica is None else SharedLoader(self._replica, loader, whole_epochs, catch_up)

    def epochs(self, *bounds: int) -> Iterator[int]:
        """Count epochs like `range`. A rank that joins later begins at the current one.

        Args:
            *bounds: The arguments of `range`.

        Returns:
            An iterator over the epoch numbers.
        """
        hooks, epochs = self._hooks, range(*bounds)
        if self._replica is not None and self._replica.state.is_joining and hooks.epoch is not None:
            epochs = range(hooks.epoch, epochs.stop, epochs.step)
        for hooks.epoch in epochs:
            yield hooks.epoch
        hooks.epoch = None

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Accumulate gradients locally, as with DDP.

        Returns:
            A context manager for the forward and backward passes of all but a step's last batch.
        """
        before, self._hooks.syncs = self._hooks.syncs, False
        try:
            yield
        finally:
            self._hooks.syncs = before

    @property
    def require_backward_grad_sync(self) -> bool:
        """False within `no_sync`. It can be set, as with DDP."""
        return self._hooks.syncs

    @require_backward_grad_sync.setter
    def require_backward_grad_sync(self, value: bool) -> None:
        """Choose whether the next backward pass ends a step.

        Args:
            value: False accumulates its gradient locally.
        """
        self._hooks.syncs = value

    @property
    def step(self) -> int:
        """The number of backward passes outside `no_sync`. It is equal on all ranks, also on one that joined later."""
        return self._hooks.step

    @property
    def is_main(self) -> bool:
        """True on the lowest rank that is present, which should save and log."""
        if self._replica is None:
            return True
        state = self._replica.state
        state.is_main = state.rank == self._replica.dealer.ranks[0] and not state.is_joining
        return state.is_main

    @property
    def metrics(self) -> dict[str, float]:
        """The latest means of the values from `log`, over the gradients that were used. Equal on all ranks."""
        return self._hooks.metrics

    def log(self, **values: float | Tensor) -> None:
        """Send numbers along with the gradient, for `metrics` and MLflow. Call it before `backward`. No rank waits.

        Args:
            **values: Numbers by name, such as `loss=loss`.
        """
        for name, value in values.items() if self._replica is None or not self._replica.is_repeating else ():
            self._hooks.logged.setdefault(name, []).append(
                value.detach().clone() if isinstance(value, Tensor) else value
            )

    def average(self, value: float | Tensor, weight: float = 1.0) -> float:
        """Average a number over the ranks that are present. It waits until all have caught up and called it.

        Args:
            value: This rank's number, such as its validation loss.
            weight: Its weight, such as the number of samples.

        Returns:
            The weighted mean.

        Raises:
            LoopError: Another rank went on without calling it.
        """
        number = float(value.detach() if isinstance(value, Tensor) else value)
        if self._replica is None:
            return number
        own = msgspec.msgpack.encode((number * float(weight) if weight else 0.0, float(weight)))
        pairs = map(msgspec.msgpack.decode, self._replica.rank.collectives.gather("average", own).values())
        total, weights = map(sum, zip(*pairs, strict=True))
        return float(total / weights) if weights else torch.nan

    def __getstate__(self) -> dict[str, Any]:
        """A copy, such as a moving average, takes no part in the all-reduce."""
        return self.__dict__ | {"_replica": None, "_hooks": BackwardHooks(nn.Module())}


def _make_quorum(quorum: str | int) -> Quorum:
    if quorum in ("dynamic", "full"):
        return Dynamic() if quorum == "dynamic" else Full()
    if not str(quorum).isdecimal() or int(quorum) < 1:
        raise LoopError(f'quorum is {quorum!r}, but must be "dynamic", "full" or a number of gradients, at least 1.')
    return Static(int(quorum))
