"""A balanced epoch for a framework whose own loop counts batches, and is given placeholders for them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

from ripieno.orchestrator.scripts.balancing.backends import Work
from ripieno.orchestrator.scripts.balancing.backup_steps import BackupSteps
from ripieno.orchestrator.scripts.balancing.balanced_loader import BalancedLoader
from ripieno.orchestrator.scripts.balancing.loop_options import Options
from ripieno.orchestrator.scripts.balancing.step_totals import TEAM

LOSS = f"{TEAM}loss of rank "
SHARED_LOSS = f"{LOSS}any"  # of batches that were formed again, which belong to all ranks alike


class FrameworkEpoch:
    """Runs the steps on request, and credits each loss to the rank that would have computed it without balancing."""

    def __init__(self, loader: DataLoader[Any], model: nn.Module, options: Options) -> None:
        self.epoch, self._steps = BalancedLoader(loader, model, replace(options, is_inspected=True))._open_epoch()
        self.source = self.epoch.source
        self._device = self.source.backend.find_device()

    def advance(self) -> int:
        """Begin the next step, and return the number of batches that the framework expects in it; 0 at the end."""
        step = next(self._steps, None)
        if step is None:
            return 0
        self._step = step
        self._own_loss = torch.zeros((), device=self._device)
        self.epoch.begin_step()
        return len(self.source.dealt)

    def iterate_passes(self) -> Iterator[tuple[Any, Work]]:
        for batch in self._step:
            _ = self._step.weight  # `loss_factor` stands for it
            yield batch, self.epoch.work

    @property
    def loss_factor(self) -> float:
        """The factor of the current pass's loss, which the framework normalizes like a whole batch's."""
        found = self.source.state.findings.rebatching
        return 1.0 if found is None or found.is_loss_summed else self.epoch.work.batch.mass

    def credit_loss(self, loss: Tensor) -> None:
        """Count the current pass's loss. With backup workers, that must precede its backward."""
        batch = self.epoch.work.batch
        if self._may_move:
            self.source.totals.add(SHARED_LOSS if batch.share else f"{LOSS}{batch.home}", loss)
        else:
            self._own_loss = self._own_loss + loss.detach()

    def read_own_loss(self) -> Tensor:
        """Return the sum over the step's batches of this rank's sampler, wherever they ran."""
        if not self._may_move:
            return self._own_loss
        state = self.source.state
        totals = self.source.totals.read()
        shared = totals.get(SHARED_LOSS, 0.0) / len(state.team.replicas)
        return self._own_loss + totals.get(f"{LOSS}{state.replica}", 0.0) + shared

    def read_mean_loss(self) -> float:
        """Return the ranks' mean of those sums, with backup workers."""
        totals = self.source.totals.read()
        return sum(value for name, value in totals.items() if name.startswith(LOSS)) / self.source.state.world_size

    def close(self) -> None:
        self._steps.close()

    @property
    def _may_move(self) -> bool:
        return self.source.division.is_changed or isinstance(self.source, BackupSteps)
