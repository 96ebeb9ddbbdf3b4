"""Warnings about the weights that a merge takes from its sources."""

from __future__ import annotations

from collections.abc import Sequence

import structlog

from ripieno.orchestrator.runtime.models.model_reference_resolution import FoundModel
from ripieno.orchestrator.spec.merge_section import Merge
from ripieno.trainers.merging.io.checkpoint_layouts import is_pickle, list_weights
from ripieno.trainers.merging.io.torch_checkpoint_reader import STATE_DICT_KEYS

_log = structlog.get_logger()


def warn_about_other_weights(models: Sequence[FoundModel]) -> None:
    """Warn if a file's weights were taken from a usual key, such as `model`, although it has others too."""
    for found in models:
        if len(keys := _list_default_choices(found)) > 1:
            message = (
                f"{found.name} has the state dicts {', '.join(keys)}. The merge takes the "
                f"first of {', '.join(STATE_DICT_KEYS)}; set merge.weights_in to choose"
            )
            _log.warning("several_state_dicts", message=message)
            return


def _list_default_choices(found: FoundModel) -> Sequence[str]:
    """Return the keys of the state dicts among which a file's weights were chosen by default."""
    if found.extraction:
        return [found.extraction.key, *found.extraction.passed_over]
    return [weights.key for weights in list_weights(found.path)] if is_pickle(found.path) else []


def warn_about_single_models(merge: Merge, models: Sequence[FoundModel]) -> None:
    """Warn if `weights_in` applies to only some of the models."""
    names = [found.name for found in models if not found.extraction]
    if merge.weights_in and names:
        message = f"merge.weights_in does not apply to single models, which are used as they are: {', '.join(names)}"
        _log.warning("weights_in_not_applied", message=message)
