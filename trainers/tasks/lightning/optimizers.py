"""The call of a LightningModule's `configure_optimizers`, and the forms of its result."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from dataclasses import replace
from functools import partial
from math import ceil
from types import SimpleNamespace
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from ripieno.trainers.errors import OptimizerInvalid
from ripieno.trainers.model_execution_options import CONFIGURED
from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.tasks.configured_optimizer import Configured, Length
from ripieno.trainers.tasks.lightning.hooks import PROGRESS, TrainerView
from ripieno.trainers.tasks.lightning.logged_metrics import SPLIT_PREFIX


class _PlanView(TrainerView):
    """`self.trainer` with the length of the training."""

    accumulate_grad_batches = num_devices = num_nodes = 1

    def __init__(self, get_datamodule: Callable[[], Any], length: Length) -> None:
        self._get_datamodule = get_datamodule
        self.estimated_stepping_batches, self.max_epochs = length.steps, length.epochs
        self.max_steps = length.max_steps or -1
        if length.max_steps is None:
            self.num_training_batches = ceil(length.steps / length.epochs)

    @property
    def datamodule(self) -> Any:
        return self._get_datamodule()  # only on demand: a process that merely steps has no need of the data


def configure_optimizers(module: Any, get_datamodule: Callable[[], Any], length: Length) -> Configured | None:
    """Call the module's method, and return its one optimizer, or None if it has none. Raises OptimizerInvalid."""
    view, reference = _PlanView(get_datamodule, length), weakref.ref(module)
    before_training = copy(view)
    vars(before_training).update(dict.fromkeys(PROGRESS, 0))
    try:
        with seed_rngs(0, torch.device("cpu")), _attach(reference, before_training):
            configured = _parse(module.configure_optimizers())
    except OptimizerInvalid:
        raise
    except Exception as error:  # the user's code may raise anything
        raise OptimizerInvalid(CONFIGURED, f"it raised {type(error).__name__}: {error}") from error
    return configured and replace(configured, attach=partial(_attach, reference, view))


@contextmanager
def _attach(reference: Callable[[], Any], view: _PlanView) -> Iterator[None]:
    """Provide `self.trainer` to the module, which a scheduler keeps alive only if it refers to it."""
    module = SimpleNamespace() if reference() is None else reference()
    module.trainer = view
    try:
        yield
    finally:
        module.trainer = None


def _parse(result: Any) -> Configured | None:
    match result:
        case None:
            return None
        case Optimizer():
            return Configured(result)
        case {"optimizer": Optimizer() as optimizer}:
            return _parse_scheduler(optimizer, result.get("lr_scheduler"), result.get("monitor"))
        case [[Optimizer() as optimizer], [*schedulers]] if len(schedulers) < 2:
            return _parse_scheduler(optimizer, schedulers[0] if schedulers else None, None)
        case [Optimizer() | {} as only]:
            return _parse(only)
    raise OptimizerInvalid(CONFIGURED, "it must return one optimizer, with at most one scheduler")


def _parse_scheduler(optimizer: Optimizer, given: Any, monitor: str | None) -> Configured:
    if given is None:
        return Configured(optimizer)
    config = given if isinstance(given, Mapping) else {"scheduler": given}
    scheduler, interval = config["scheduler"], config.get("interval", "epoch")
    if interval not in ("step", "epoch"):
        raise OptimizerInvalid(CONFIGURED, f"its scheduler's interval is {interval!r}, instead of step or epoch")
    if not isinstance(scheduler, LRScheduler | ReduceLROnPlateau) or scheduler.optimizer is not optimizer:
        raise OptimizerInvalid(CONFIGURED, f"{type(scheduler).__name__} is not an LRScheduler of its optimizer")
    metric, is_validated = SPLIT_PREFIX.subn("", config.get("monitor", monitor) or "")
    return Configured(optimizer, scheduler, interval, config.get("frequency", 1), metric if is_validated else None)
