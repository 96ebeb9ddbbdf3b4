"""Rules for the keys that control data loading, precision, compilation, profiling and the built-in hooks."""

from __future__ import annotations

from collections.abc import Iterator

from ripieno.orchestrator.spec.distributed_backend_options import count_ranks
from ripieno.orchestrator.spec.frozen_cache_plan import find_cache_conflict
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys, reject

LOADER: Keys = ("loader", "num_workers")


def validate_compute(spec: Spec) -> Iterator[Violation]:
    """Reject the options that a part of this stage could not honor."""
    used: dict[Keys, object] = {
        LOADER: spec.loader.num_workers,
        ("compile",): spec.compile,
        ("activation_checkpointing",): spec.activation_checkpointing,
        ("profile",): spec.profile,
    }
    yield from _validate_hooks(spec)
    yield from _validate_rebatch(spec)
    if (options := spec.compute.compile) and options.mode is not None and options.backend != "inductor":
        yield reject(
            ("compile", "mode"), f"applies only to the backend inductor, not to {options.backend}. Remove compile.mode."
        )
    if spec.cache_frozen is True and (conflict := find_cache_conflict(spec) if spec.task else (spec.verb,)):
        yield from _reject_all({("cache_frozen",): True}, f"cannot be combined with {format_keys(conflict)}", conflict)
    if not spec.task:
        yield from _reject_all(
            {**used, ("tf32",): spec.tf32 is not None, ("task_args",): spec.task_args},
            "applies only to a Task",
            ("task",),
        )
    if (federate := spec.federate) is None:
        return
    if federate.local.privacy is not None:
        why = "cannot be combined with federate.local.privacy, which must keep secret which samples are in each batch"
        yield from _reject_all(
            {key: used[key] for key in (LOADER, ("profile",))}, why, ("federate", "local", "privacy")
        )
    elif federate.has_real_sites:
        why = "is not available on real clients (sites), which send the server only model updates, not profiler traces"
        yield from _reject_all({("profile",): spec.profile}, why, ("federate", "clients"))


def find_hook_conflict(spec: Spec, *, has_step_hooks: bool) -> Keys | None:
    """Return the key of an option under which no hook is called, or with `has_step_hooks`, no step hook."""
    train, autohas = spec.train, spec.search and spec.search.autohas
    # Hooks need whole parameters. A lone multi-process worker steps twice per batch: locally, then the shared model.
    steps_twice = has_step_hooks and train and train.has_local_optimizer and train.local_steps == 1
    is_replicated = spec.trainer and spec.trainer.name == "ddp" and count_ranks(spec.resources.per_worker) > 1
    conflicts: dict[Keys, object] = {
        (spec.verb, "trainer"): spec.trainer and (steps_twice or not is_replicated),
        ("search", "method", "autohas"): autohas and autohas.weights != "fresh",
        ("train", "overlap"): has_step_hooks and train and train.overlap,
    }
    return next((keys for keys, value in conflicts.items() if value), None)


def _validate_rebatch(spec: Spec) -> Iterator[Violation]:
    federate, search = spec.federate, spec.search
    loop = spec.train or (federate and federate.local) or search
    if not (loop and loop.rebatch):
        return
    keys: Keys = ("federate", "local", "rebatch") if federate else (spec.verb, "rebatch")
    compiled, is_grouped = spec.compute.compile, federate and federate.group_size > 1
    conflicts: dict[Keys, tuple[object, str]] = {
        ("compile", "dynamic"): (compiled and compiled.dynamic is False, "would compile each shape of a micro-batch"),
        ("federate", "local", "privacy"): (federate and federate.local.privacy, "pads no sample"),
        ("federate", "together"): (is_grouped, "stacks the clients' whole batches"),
        ("search", "trainer"): (search and search.trainer, "divides a trial's batches among its ranks"),
        ("search", "method", "autohas"): (search and search.autohas, "trains most architectures for a few steps only"),
    }
    for other, (is_set, why) in conflicts.items():
        if is_set:
            problem = f"cannot be combined with {format_keys(other)}, which {why}. Remove {format_keys(keys)}."
            yield reject(keys, problem, other)


def _validate_hooks(spec: Spec) -> Iterator[Violation]:
    used: dict[Keys, object] = {("sparse",): spec.sparse, ("watch",): spec.watch}
    if not spec.task:
        yield from _reject_all(used, "applies only to a Task", ("task",))
    elif (conflict := find_hook_conflict(spec, has_step_hooks=True)) is not None:
        active = {**used, ("watch",): spec.compute.hooks.watch}
        yield from _reject_all(active, f"cannot be combined with {format_keys(conflict)}", conflict)
    if spec.federate is not None and spec.federate.personal:
        why = (
            "cannot be combined with federate.personal, because the server cannot prune the parameters that clients "
            "keep for themselves"
        )
        yield from _reject_all({("sparse",): spec.sparse}, why, ("federate", "personal"))
    if spec.sparse is not None and spec.sparse.grow != "exploration":
        changed = spec.sparse.exploration != type(spec.sparse)().exploration
        why = f"applies only to `grow: exploration`, not to {spec.sparse.grow}"
        yield from _reject_all({("sparse", "exploration"): changed}, why, ("sparse", "grow"))


def _reject_all(used: dict[Keys, object], why: str, other: Keys) -> Iterator[Violation]:
    return (reject(keys, f"{why}. Remove {format_keys(keys)}.", other) for keys, value in used.items() if value)
