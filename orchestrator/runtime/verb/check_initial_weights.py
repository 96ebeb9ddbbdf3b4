"""Preflight check of the initial weights: they must exist, fit the task's model and be finite."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Violation, reject

if TYPE_CHECKING:
    from ripieno.orchestrator.runtime.models.model_reference_resolution import FoundModel
    from ripieno.trainers import Context
    from ripieno.trainers.merging import Source
    from ripieno.trainers.training.checkpoint_alignment import Origin

FindError: TypeAlias = Callable[[Mapping[str, Any]], str]
"""Takes a state dict, and returns why it cannot be loaded, or ""."""


def check_start(
    spec: Spec,
    start: str,
    context: Context | None,
    *,
    unchanged: bool = False,
    find_load_error: FindError | None = None,
) -> Iterator[Violation]:
    """Check the verb's `start`, which is loaded without `Task.start` if `unchanged`.

    A verb that loads the tensors in its own way passes `find_load_error`, and the model's arguments may then differ.

    Cost: reads the model once, and may download it from MLflow.
    """
    from ripieno.orchestrator.errors import BadInput
    from ripieno.orchestrator.runtime.models.model_reference_resolution import find_models
    from ripieno.trainers.training.pretrained_weight_loading import has_custom_start

    keys, section = (spec.verb, "start"), spec.section
    try:
        state = Path(spec.state)
        model = find_models(start, state, spec.tracking_uri(state), spec.tracking.registry_uri)[0]
    except BadInput as error:
        yield reject(keys, f"{str(error).rstrip('.')}.")
        return
    taken_over = context is not None and (unchanged or not has_custom_start(context.task))
    if taken_over and not find_load_error and model.arguments is not None and model.arguments != section.model:
        why = (
            f"was built with the model arguments {model.arguments}, but {spec.verb}.model is {section.model}. Set "
            f"{spec.verb}.model to the same arguments."
        )
        yield reject(keys, why, (spec.verb, "model"))
    elif context is not None and (why := _find_tensor_error(spec, model, context, taken_over, find_load_error)):
        yield reject(keys, why, (spec.verb, "model"), ("task",))


def describe_origin(spec: Spec, key: str, source: Source) -> Origin:
    """Describe the model that the run takes as its input "start", "base" or "source.N". Raises SourceInvalid."""
    from ripieno.trainers.merging.io.config_files import read_source_interface
    from ripieno.trainers.training.checkpoint_alignment import Origin

    name, interface = getattr(spec.section, "start", None) or source.name, read_source_interface(source).to_json()
    return Origin(name, interface, "base" if key == "base" else "source" if spec.merge or spec.compress else "start")


def find_interface_error(origin: Origin, arguments: Mapping[str, Any], context: Context) -> str:
    """Describe why a model's classes or preprocessing do not suit the task, or return ""."""
    from ripieno.trainers.errors import DataInvalid
    from ripieno.trainers.training.checkpoint_alignment import compare_with_task

    try:
        compare_with_task(origin, arguments, context)
    except (Exception, SystemExit) as error:  # the dry run reports errors of the user's code
        if isinstance(error, DataInvalid) and error.file == origin.name:
            return f"does not suit the task: {error.problem}."
    return ""


def _find_tensor_error(
    spec: Spec, model: FoundModel, context: Context, unchanged: bool, find_load_error: FindError | None
) -> str:
    """Describe what is wrong with the tensors, or return ""."""
    from ripieno.trainers.merging import find_unusable_values
    from ripieno.trainers.merging.errors import SourceInvalid, SourceNonFinite

    try:
        source = model.open()
    except SourceInvalid as invalid:
        return f"cannot be read: {invalid.problem}."
    if why := find_interface_error(describe_origin(spec, "start", source), spec.section.build_arguments, context):
        return why
    if find_load_error is not None:
        why = find_load_error({name: source.tensor(name) for name in source.headers})
    else:
        why = _find_load_error(spec, model, source, context, unchanged)
    if why:
        return why
    for error in find_unusable_values([source], allow_unrelated=True):
        assert isinstance(error, SourceNonFinite)
        why = f"has NaN or Inf in {error.count:,} of the {error.size:,} elements of tensor {error.tensor!r}"
        return f"{why}. Use an earlier checkpoint."
    return ""


def _find_load_error(spec: Spec, model: FoundModel, source: Source, context: Context, unchanged: bool) -> str:
    """Describe why the model cannot load the tensors, or return ""."""
    from ripieno.orchestrator.runtime.models.model_mismatch import describe_model_mismatch
    from ripieno.trainers.dry_run import describe_user_error
    from ripieno.trainers.tensors.memory_mapped_tensors import allocate_on_disk
    from ripieno.trainers.training.pretrained_weight_loading import load_pretrained, stream_initial_weights

    if unchanged:
        why = describe_model_mismatch(context.task, model.arguments or spec.section.model, source)
        return why and f"{why}. Set {spec.verb}.model to the arguments that the checkpoint was trained with."
    load = stream_initial_weights if spec.compute.shards_weights else load_pretrained
    try:
        tensors = {name: source.tensor(name) for name in source.headers}
        load(spec.section.build_arguments, tensors, replace(context, room=allocate_on_disk))
    except Exception as error:  # the user's start() may raise anything
        return f"cannot be loaded: {type(context.task).__name__}.start(): {describe_user_error(error)}."
    return ""
