"""The preflight checks that AutoHAS can share the layers that it searches, and the weights it starts from."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any

from ripieno.orchestrator.engine.spaces.architecture_parameters import MODEL, list_covering_architectures
from ripieno.orchestrator.engine.spaces.space_discretization import build_config, discretize
from ripieno.orchestrator.engine.spaces.space_parsing import read_space
from ripieno.orchestrator.runtime.verb.check_initial_weights import check_start
from ripieno.orchestrator.search.autohas.supernet_search_definition import build_supernet_arguments
from ripieno.orchestrator.search.spec_validation import uses_supernet
from ripieno.orchestrator.search.trial_settings_and_results import get_search_section, get_trial_defaults
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.validation_errors import Violation, reject
from ripieno.trainers.models.reserved_kwarg_names import COVERING, strip_freeze_patterns

if TYPE_CHECKING:
    from torch import nn

    from ripieno.trainers import Context, Task

SAMPLED_ARCHITECTURES = 48


def check_sliceable(task: Task, architectures: Sequence[Mapping[str, Any]]) -> Iterator[Violation]:
    """Reject a layer with packed weights that cannot be found, if its size differs between architectures.

    Cost: one call of model() for each architecture, on the meta device if the model allows it.
    """
    from ripieno.trainers.models.packed_weights import explain_unsliceable

    known: dict[tuple[str, str], list[Any]] = {}
    for arguments in architectures:
        model = _build_model(task, arguments)
        for name, layer in model.named_modules() if model is not None else ():
            if reason := explain_unsliceable(layer):
                shapes = [parameter.shape for parameter in layer.parameters()]
                if any(map(tuple.__ne__, known.setdefault((name, reason), shapes), shapes)):
                    why = (
                        f"changes the size of the layer {name or 'that is the model'}, {reason}, which autohas cannot "
                        "slice to share weights. Use a plain layer, or set search.method.autohas.weights to `fresh`."
                    )
                    yield reject(("search", "space"), why, ("search", "method"))
                    return


def choose_short_runs(spec: Spec, task: Task) -> Iterator[Violation]:
    """Yield short runs as the fallback for a default supernet that could not train every architecture."""
    search = spec.search
    if search is None or search.autohas is None or search.has_supernet or read_space(search.space)[1]:
        return
    if uses_supernet(spec) and describe_unshared_layer(spec, task):
        options = search.autohas.model_dump(mode="json", exclude_defaults=True)
        yield Violation((("search", "method"),), "", fallback={"autohas": {**options, "weights": "kept"}})


def describe_unshared_layer(spec: Spec, task: Task) -> str:
    """Describe a layer that exists only for a combination of options, and that the supernet thus lacks, or return "".

    Cost: one call of model() for each option, and for up to `SAMPLED_ARCHITECTURES` random architectures.
    """
    from ripieno.trainers.models.supernet_module import find_unshared_parameter

    search = get_search_section(spec)
    assert search.autohas is not None
    decisions, training = discretize(read_space(search.space)[0], search.autohas.values), get_trial_defaults(search)
    if sum(decision.name.startswith(MODEL) and len(decision.options) > 1 for decision in decisions) < 2:
        return ""
    covering, rng = list_covering_architectures(decisions, training), Random(0)
    sampled: list[Mapping[str, Any]] = []
    for _ in range(SAMPLED_ARCHITECTURES):
        config = build_config(decisions, [rng.randrange(len(decision.options)) for decision in decisions])
        arguments = training.build_model_arguments({k: v for k, v in config.items() if k.startswith(MODEL)})
        if arguments not in (*covering, *sampled):
            sampled.append(arguments)
    return find_unshared_parameter(partial(_build_model, task), covering, sampled) if sampled else ""


def check_supernet_start(spec: Spec, start: str, context: Context | None) -> Iterator[Violation]:
    """Check that `search.start` has the weights of the largest architecture."""
    arguments = build_supernet_arguments(spec)
    largest = {name: value for name, value in strip_freeze_patterns(arguments).items() if name != COVERING}

    def find_error(tensors: Mapping[str, Any]) -> str:
        from ripieno.trainers.dry_run import describe_user_error
        from ripieno.trainers.operations.search.supernet_transfer import load_pretrained_supernet

        assert context is not None
        try:
            load_pretrained_supernet(arguments, tensors, context)
        except Exception as error:  # the user's start() may raise anything
            return f"cannot be loaded into the largest architecture, {largest}: {describe_user_error(error)}."
        return ""

    search = get_search_section(spec).model_copy(update={"model": largest})
    yield from check_start(spec.model_copy(update={"search": search}), start, context, find_load_error=find_error)


def _build_model(task: Task, arguments: Mapping[str, Any]) -> nn.Module | None:
    """Return None if there is no such model, which other checks report."""
    import torch

    from ripieno.trainers.tasks.data_seeding import call_model

    for device in ("meta", "cpu"):
        try:
            with torch.device(device), torch.random.fork_rng([]), warnings.catch_warnings(action="ignore"):
                model = call_model(task, strip_freeze_patterns(arguments))
        except Exception:  # from the user's code
            continue
        return model if isinstance(model, torch.nn.Module) else None
    return None
