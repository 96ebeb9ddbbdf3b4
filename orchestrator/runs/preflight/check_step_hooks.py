"""Preflight checks of a task's hooks against the options of a stage."""

from __future__ import annotations

from collections.abc import Iterator

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.merge.merge_input_validation import find_merge_inputs, get_common_arguments
from ripieno.orchestrator.spec.gradient_exchange_selection import choose_exchange
from ripieno.orchestrator.spec.top_level_schema import Spec, Stage
from ripieno.orchestrator.spec.validation.performance_options import find_hook_conflict
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys, reject
from ripieno.trainers import Context, Task
from ripieno.trainers.errors import HookInvalid
from ripieno.trainers.hooks.hook_parameter_selection import select_parameters
from ripieno.trainers.tasks.after_step_context import CLIENT_ARGUMENTS, HOOK_ARGUMENTS

DENSE = 0.99
"""A tensor with a larger fraction of nonzero elements has not been pruned."""


def check_hook_support(stage: Spec, task: Task, prefix: Keys, task_keys: Keys) -> Iterator[Violation]:
    """Reject a hook that cannot be called, and options under which it would not be. Warn of waits for stragglers."""
    clients = CLIENT_ARGUMENTS if stage.federate and stage.federate.own_training is not False else {}
    for name, arguments in (HOOK_ARGUMENTS | clients).items():
        if task._overrides_hook(name) and not task._defines_hook(name) and not (stage.predict or stage.compress):
            why = (
                f"has a method {type(task).__name__}.{name}() that cannot be called as this hook. Give it the "
                f"arguments (self, {', '.join(arguments)}) or, if it is no hook, another name."
            )
            yield reject(task_keys, why)
    for name in (name for name in HOOK_ARGUMENTS if task._defines_hook(name)):
        method = f"{type(task).__name__}.{name}()"
        if (conflict := find_hook_conflict(stage, has_step_hooks=name == "after_step")) is not None:
            why = f"cannot be combined with the hook {method}. Remove {format_keys(conflict)} or the hook."
            yield reject((*prefix, *conflict), why, task_keys)
        elif name == "after_step":
            _warn_of_stragglers(stage, method)


def _warn_of_stragglers(stage: Spec, method: str) -> None:
    """Warn if the quorum may leave out a worker that the hook then has to wait for."""
    train = stage.train
    if train is None or train.max_worker_count == 1 or train.quorum.name == "full":
        return
    if train.quorum.results == train.max_results or (path := choose_exchange(stage).path) == "central":
        return
    Warn.SLOWER.log(
        "warning: %severy worker runs %s at each step, so even with train.quorum: %s, each step waits for slow "
        "workers to finish their current micro-batch. To avoid the wait, set train.exchange: central, which steps the "
        "optimizer in one process. To shorten the wait, set a small train.micro_batch_size.",
        "once a worker is on another host, " if path == "auto" else "in the collective exchange ",
        method,
        train.quorum.name,
    )


def check_sparse_sources(spec: Spec, stage: Spec, context: Context) -> Iterator[Violation]:
    """Reject `sparse` if no stage of `spec` trains and `stage` merges dense models. The stage's sources are valid."""
    sparse, merge = spec.sparse, stage.merge
    if sparse is None or merge is None or not merge.sources:
        return
    stages: list[Spec | Stage] = [spec, *spec.then]
    if any(stage.train or stage.federate or stage.search or (stage.merge and stage.merge.parents) for stage in stages):
        return
    models = find_merge_inputs(stage)
    layout = context.model(get_common_arguments(merge, models.all)).layout
    try:
        names = select_parameters(layout, sparse.parameters, "sparse").values()
    except HookInvalid as error:
        yield Violation((("sparse",),), f"{error}.")
        return
    sources = (named.found.open() for named in models.sources)
    tensors = (source.tensor(name) for source in sources for name in names if name in source.headers)
    if all(tensor.count_nonzero() > max(DENSE, sparse.density) * tensor.numel() for tensor in tensors):
        why = (
            "has no effect: a merge can keep models sparse but does not prune them, and the models in merge.sources "
            "are dense. Remove sparse from the spec. To prune the result, add a compress stage."
        )
        yield reject(("sparse",), why, ("merge", "sources"))
