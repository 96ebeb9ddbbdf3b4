"""The defaults and preflight checks of a federation whose task trains its own clients."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from ripieno._shared.warning_kinds import Warn, WarningText
from ripieno.orchestrator.engine.core.quorum_config_requirements import Need
from ripieno.orchestrator.federate.natural_partition import choose_clients
from ripieno.orchestrator.spec.federate_section import Federate, Local
from ripieno.orchestrator.spec.quorum_options import list_quorums_without
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys, reject
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.flower.project_file import find_server_of_task, flatten_table

if TYPE_CHECKING:
    from ripieno.trainers import Context, Task

TASK: Keys = ("task",)
BUILT_IN = "applies only to Ripieno's local training, but this task's clients train themselves (Task.fit_client)"


def detects_own_training(spec: Spec, task: Task) -> bool:
    """Return whether the spec leaves `federate.own_training` open, and the task asks for it."""
    is_open = spec.federate is not None and spec.federate.own_training is None
    return is_open and task._defines_hook("fit_client")


def choose_task_defaults(spec: Spec, context: Context) -> Iterator[Violation]:
    """Yield, as fallbacks, the values that depend on the task's data, and on whether it trains its own clients."""
    yield from choose_clients(spec, context)
    federate = spec.federate
    if federate is None or not (federate.own_training or detects_own_training(spec, context.task)):
        return
    defaults: dict[str, object] = {"own_training": True}
    if _describe_missing_loss(context):
        defaults["aggregation"] = "fedavg"
    if context.task._defines_hook("evaluate_client") and not (federate.privacy or federate.secure_aggregation):
        is_only_curve = not _count_samples(context, Split.VALIDATION)
        defaults["evaluate_clients"] = {"every": federate.evaluate_every.model_dump() if is_only_curve else None}
    for key, value in defaults.items():
        if key == "own_training" or key not in federate.model_fields_set:
            yield Violation((("federate", key),), "", fallback=value)


def check_own_training(spec: Spec, context: Context) -> Iterator[Violation]:
    """Reject what needs Ripieno's local training, or data that the task does not provide."""

    federate = spec.federate
    assert federate is not None
    task = context.task
    if not task._defines_hook("fit_client"):
        why = f"is true, but {type(task).__name__} has no method fit_client(self, model, data). Define it."
        yield reject(("federate", "own_training"), why, TASK)
        return
    used: dict[Keys, object] = {("federate", "local", key): True for key in _list_given_keys(federate.local)}
    used |= {("federate", key): getattr(federate, key) for key in ("personal", "frozen")}
    used |= {(key,): getattr(spec, key) for key in ("sparse", "compile", "activation_checkpointing", "profile")}
    used[("federate", "together")] = federate.group_size > 1
    used[("loader",)] = spec.loader.num_workers
    for keys in (keys for keys, value in used.items() if value):
        yield reject(keys, f"{BUILT_IN}. Remove {format_keys(keys)}, and set it in the clients' code or config.", TASK)
    if task._defines_hook("after_step"):
        yield reject(TASK, f"has the hook after_step, which {BUILT_IN}. Remove the hook.")
    if federate.quorum.needs & {Need.GRADIENTS, Need.PARTS}:
        others = list_quorums_without(Need.GRADIENTS, Need.PARTS, Need.STEPS)
        yield reject(("federate", "quorum"), f"is {federate.quorum.name}, which {BUILT_IN}. Use {others}.", TASK)
    yield from _check_rule(context, federate)
    if not _count_samples(context, Split.TRAIN):
        yield from _check_without_data(federate, task)


def describe_unused_server(spec: Spec) -> Iterator[WarningText]:
    """Yield a warning if the task's clients belong to a Flower project that has a server of its own."""
    if not (spec.federate and spec.federate.own_training and (server := find_server_of_task(spec.task))):
        return
    overrides = spec.section.pick_example_model().get("run_config")
    keys = ", ".join(dict(flatten_table(overrides))) if isinstance(overrides, Mapping) else ""
    unread = f" The run_config overrides ({keys}) have no effect unless a client reads them." if keys else ""
    fix = "add `flower` to the compared rules" if spec.search else "use: ripieno run PROJECT_FOLDER"
    yield Warn.UNUSED.text(
        f"the project's ServerApp {server} is not used: the spec replaces its strategy, rounds and configs.{unread} "
        f"To run that server, {fix}"
    )


def _check_rule(context: Context, federate: Federate) -> Iterator[Violation]:
    keys: Keys = ("federate", "aggregation")
    aggregation = federate.aggregation
    if aggregation.rule.control or aggregation.rule.needs_sgd or aggregation.proximal or aggregation.name == "fednova":
        why = f"is {aggregation.name}, which changes or counts the clients' steps, so it {BUILT_IN}. Use fedavg."
        yield reject(keys, why, TASK)
    elif aggregation.rule.uses_proxy and (missing := _describe_missing_loss(context)):
        yield reject(keys, f"is {aggregation.name}, which needs a loss on the server. {missing}, or use fedavg.", TASK)


def _check_without_data(federate: Federate, task: Task) -> Iterator[Violation]:
    used: dict[Keys, object] = {
        ("federate", "partition"): federate.partition != Federate.model_fields["partition"].default,
        ("federate", "draw", "by"): federate.draw.by == "samples",
        ("federate", "draw", "speeds"): federate.draw.speeds,
    }
    for keys in (keys for keys, value in used.items() if value):
        why = f"needs the training split of Task.data, but the clients load their own data. Remove {format_keys(keys)}."
        yield reject(keys, why, TASK)
    if federate.evaluate_clients and not (federate.has_real_sites or task._defines_hook("evaluate_client")):
        why = "needs Task.evaluate_client(self, model, data), because the clients load their own data. Define it."
        yield reject(("federate", "evaluate_clients"), why, TASK)


def _list_given_keys(local: Local) -> list[str]:
    """Return the keys that the user wrote. A stored spec has all keys, so there only changed values count."""
    if local.model_fields_set != Local.model_fields.keys():
        return sorted(local.model_fields_set)
    return [key for key in Local.model_fields if getattr(local, key) != getattr(Local(), key)]


def _describe_missing_loss(context: Context) -> str:
    """Return what the user must add so that the server can compute a loss, or ""."""
    from ripieno.trainers.tasks.flower.flower_task import FlowerTask

    if _count_samples(context, Split.VALIDATION):
        return ""
    subject = "Subclass ripieno.flower.FlowerTask, return" if isinstance(context.task, FlowerTask) else "Return"
    return f"{subject} validation samples from Task.data and define Task.loss (default: cross entropy)"


def _count_samples(context: Context, split: Split) -> int:
    try:
        return context.samples(split)
    except Exception, SystemExit:  # errors of the user's dataset are reported elsewhere
        return 0
