"""The hooks and trainer attributes that LightningTask supports, and detection of the others."""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cache
from typing import Any

from ripieno.trainers.tasks.dataset_splits import Split

LIBRARIES = ("lightning", "pytorch_lightning", "lightning_fabric", "torch", "builtins")

TRANSFER_HOOKS = ("on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer")
EPOCH_HOOKS = tuple(f"on_{stage}_epoch_{end}" for stage in ("validation", "test") for end in ("start", "end"))

OTHER_HOOKS = (
    "backward",
    "configure_callbacks",
    "configure_gradient_clipping",
    "configure_sharded_model",
    "lr_scheduler_step",
    "optimizer_step",
    "optimizer_zero_grad",
)
"""Hooks whose names do not start with "on_". None is supported."""

REMOVED_HOOKS = tuple(
    f"{stage}_{part}_end" for stage in ("training", "validation", "test") for part in ("step", "epoch")
)
"""Hooks of Lightning 1, which Lightning 2 does not define."""

NOT_NEEDED = ("configure_optimizers", "teardown", "on_exception", "predict_", "on_predict_")
"""Prefixes of the methods that get a view of their own, or that do not affect training and evaluation."""

PROGRESS = ("current_epoch", "global_step")
STEPS = ("training_step", "validation_step", "test_step")


class TrainerView:
    """The supported part of `self.trainer`. Each worker sees itself as the only process."""

    sanity_checking = predicting = barebones = False
    is_global_zero = True
    global_rank = local_rank = node_rank = 0
    world_size = 1
    logger = progress_bar_callback = None
    loggers = ()
    training = validating = testing = False
    datamodule: Any = None

    def __init__(self, datamodule: Any, split: Split, ignored: Collection[str]) -> None:
        self.datamodule = datamodule
        self.training, self.validating, self.testing = (split is member for member in Split)
        vars(self).update({name: 0 for name in PROGRESS if name in ignored})

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        raise RuntimeError(f"LightningTask does not provide trainer.{name}")  # nn.Module would mask an AttributeError


def overrides(owner: Any, name: str) -> bool:
    """Return whether the user's class defines this method."""
    return any(name in vars(base) for base in _list_user_classes(type(owner)))


@cache
def find_unsupported(owner: type) -> list[tuple[str, str]]:
    """Return (name, method that defines or uses it) for each unsupported hook, trainer attribute or argument."""
    found = []
    library = {name for base in owner.__mro__ if base not in _list_user_classes(owner) for name in vars(base)}
    callers = (*STEPS, *TRANSFER_HOOKS, *EPOCH_HOOKS, "forward", "predict_step", "setup", "configure_model")
    helpers = _list_used_names(owner, "configure_optimizers").difference(*(_list_used_names(owner, c) for c in callers))
    for base in _list_user_classes(owner):
        for name, member in vars(base).items():
            function = member.fget if isinstance(member, property) else member
            if not inspect.isfunction(function) or name.startswith(NOT_NEEDED) or name in helpers - library:
                continue
            is_hook = name in library and (name.startswith("on_") or name in OTHER_HOOKS)
            is_removed = name in REMOVED_HOOKS and not _is_called(owner, name)
            if is_removed or (is_hook and name not in (*TRANSFER_HOOKS, *EPOCH_HOOKS)):
                found.append((name, name))
                continue
            with suppress(OSError, SyntaxError):  # without source, `TrainerView` still raises on use
                tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
                found += [(used, name) for used in _find_trainer_state(tree, name in STEPS)]
    return found


def _is_called(owner: type, method: str) -> bool:
    """Return whether a step or an epoch hook calls the method, as modules ported from Lightning 1 often do."""
    return any(method in _list_used_names(owner, caller) for caller in (*STEPS, *EPOCH_HOOKS))


def list_used_names(owner: Any, method: str) -> frozenset[str]:
    """Return the attributes and variables that a method, or a method that it calls, mentions in the user's classes."""
    kind: type = type(owner)
    return _list_used_names(kind, method)


@cache
def _list_used_names(owner: type, method: str) -> frozenset[str]:
    pending, names, seen = [method], set[str](), set[str]()
    while pending:
        seen.add(name := pending.pop())
        for member in (vars(base).get(name) for base in _list_user_classes(owner)):
            function = member.fget if isinstance(member, property) else member
            if inspect.isfunction(function):
                with suppress(OSError, SyntaxError):
                    nodes = list(ast.walk(ast.parse(textwrap.dedent(inspect.getsource(function)))))
                    attributes = {node.attr for node in nodes if isinstance(node, ast.Attribute)}
                    names |= attributes | {node.id for node in nodes if isinstance(node, ast.Name)}
                    pending += attributes - seen
    return frozenset(names)


def _find_trainer_state(tree: ast.Module, is_step: bool) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            owner = ast.unparse(node.value)
            if (owner == "self" and node.attr in (*PROGRESS, "optimizers", "lr_schedulers")) or (
                owner == "self.trainer" and not hasattr(TrainerView, node.attr)
            ):
                yield node.attr
    (function,) = tree.body
    if is_step and isinstance(function, ast.FunctionDef) and len(function.args.args) > 2:
        calls = [node for node in ast.walk(function) if isinstance(node, ast.Call)]
        to_step = [call for call in calls if isinstance(call.func, ast.Attribute) and call.func.attr in STEPS]
        forwarded = [argument for call in to_step for argument in call.args]
        names = (node for node in ast.walk(function) if isinstance(node, ast.Name) and node not in forwarded)
        if any(node.id == function.args.args[2].arg and isinstance(node.ctx, ast.Load) for node in names):
            yield "batch_idx"


def _list_user_classes(owner: type) -> list[type]:
    return [base for base in owner.__mro__ if base.__module__.partition(".")[0] not in LIBRARIES]
