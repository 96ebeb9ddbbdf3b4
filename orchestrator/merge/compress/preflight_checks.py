"""Validation rules, preflight checks and the dry run of `compress`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.runtime.verb.check_initial_weights import check_start
from ripieno.orchestrator.runtime.verb.verb_interface import StageDryRun
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.compress_section import Compress
from ripieno.orchestrator.spec.validation_errors import Violation, reject

if TYPE_CHECKING:
    from ripieno.trainers import Context

METHOD, START, LAYERS, SKIP = (("compress", key) for key in ("method", "start", "layers", "skip"))

MAX_CANDIDATES = 1000


def get_section(spec: Spec) -> Compress:
    assert spec.compress is not None
    return spec.compress


def validate_compress(spec: Spec) -> Iterator[Violation]:
    compress = get_section(spec)
    if compress.start is None:
        why = (
            "is not set. Set it to the model to compress, such as run:last. To compress a model that this spec trains, "
            "move the `compress` section under `then`."
        )
        yield reject(START, why)
    if compress.frozen:
        why = "has no effect, because nothing is trained. To store parameters unchanged, use compress.skip."
        yield reject(("compress", "frozen"), why)
    if not compress.method or not all(compress.method):
        yield reject(METHOD, "names no compression method. Name one, such as `round`, or remove the key.")
    for name, options in (pair for entry in compress.method for pair in entry.items()):
        for option in (option for option, value in options.items() if value == []):
            yield reject(METHOD, f"has an empty list for {name}.{option}. Give at least one value.")
    if (count := compress.count_candidates()) > MAX_CANDIDATES:
        yield reject(METHOD, f"expands to {count:,} candidates; the maximum is {MAX_CANDIDATES:,}. List fewer values.")


def inherit_model_arguments(spec: Spec) -> Spec:
    """Fill in `compress.model` from the source's file, unless it is set. A missing source is reported elsewhere."""
    from ripieno.orchestrator.runtime.models.model_reference_resolution import find_models

    compress, state = get_section(spec), Path(spec.state)
    if compress.start is not None and not compress.model:
        with suppress(BadInput):
            found = find_models(compress.start, state, spec.tracking_uri(state), spec.tracking.registry_uri)
            arguments = found[0].arguments
            return spec.model_copy(update={"compress": compress.model_copy(update={"model": arguments or {}})})
    return spec


def check_compress(spec: Spec, context: Context | None) -> Iterator[Violation]:
    """Check the source, and each method against the model's layers. Cost: reads the source once."""
    spec = inherit_model_arguments(spec)
    compress = get_section(spec)
    if compress.start is not None:
        yield from check_start(spec, compress.start, context, unchanged=True)
    shapes: Mapping[str, tuple[int, ...]] = {}
    if context is not None:
        from ripieno.trainers.model_compression.method_interface import CompressionInvalid
        from ripieno.trainers.model_compression.model_calibration_wrapper import select_parameters

        try:
            shapes = select_parameters(context.model(compress.model).module, compress.layers, compress.skip)
        except CompressionInvalid as error:
            yield Violation((SKIP if "compress.skip" in str(error) else LAYERS,), f"compress: {error}.")
        except Exception, SystemExit:  # the dry run reports a model that cannot be built
            pass
    if compress.count_candidates() <= MAX_CANDIDATES:
        problems = (
            _find_problem(candidate, shapes, has_task=context is not None) for candidate in compress.list_candidates()
        )
        for problem in dict.fromkeys(filter(None, problems)):
            yield Violation((METHOD,), f"compress.method: {problem.rstrip('.')}.")


def _find_problem(methods: Mapping[str, Any], shapes: Mapping[str, tuple[int, ...]], *, has_task: bool) -> str:
    """Describe why a candidate cannot be built, or return "". Without the task, plug-ins may be missing here too."""
    from ripieno.trainers import TrainersError
    from ripieno.trainers.dry_run import describe_user_error
    from ripieno.trainers.model_compression.method_registry import METHODS, build_pipeline, require_packages

    if not has_task and not methods.keys() <= METHODS.keys():
        return ""
    try:
        pipeline = build_pipeline(methods)
        if has_task:
            require_packages(pipeline)
        for method, options in pipeline:
            for name in (name for name, shape in shapes.items() if len(shape) >= 2):
                method.require_fit(name, shapes[name], options)
            if method.phase == "factorize":  # the shapes of the factors are not known yet
                break
    except TrainersError as error:
        return str(error)
    except (Exception, SystemExit) as error:  # a plug-in's module may raise anything
        return f"{', '.join(methods)} cannot be loaded: {describe_user_error(error)}"
    return ""


def plan_dry_run(spec: Spec) -> StageDryRun:
    from ripieno.trainers.dry_run import DryRunPlan

    compress = get_section(inherit_model_arguments(spec))
    return StageDryRun(DryRunPlan(model=compress.model), metrics=((("compress",), compress),))
