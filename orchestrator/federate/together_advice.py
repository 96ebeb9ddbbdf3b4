"""Advice on `federate.together`, given after the dry run."""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.federate.spec_validation import validate_federate
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.trainers.tasks.dataset_splits import Split

if TYPE_CHECKING:
    from ripieno.trainers import Context

MIN_GROUP, MAX_GROUP = 8, 25
MIN_STEPS = 20_000
"""A worker takes fewer steps of a small model in seconds."""


def advise_on_together(spec: Spec, context: Context) -> None:
    """Suggest `federate.together` if it is unset and would pay."""
    from ripieno.trainers.hooks.step_hooks import has_step_hooks
    from ripieno.trainers.training.vmap_suitability import gains_from_vmap

    federate = spec.federate
    assert federate is not None
    local = federate.local
    has_step_options = local.clip_norm or local.clip_value or local.micro_batch_size or has_step_hooks(context.task)
    if federate.has_real_sites or federate.own_training or has_step_options:
        return
    per_worker = federate.sampled_clients // federate.max_worker_count
    if federate.together != "auto" or per_worker < MIN_GROUP:
        return
    _, steps = federate.steps(federate.count_client_samples(context.samples(Split.TRAIN)))
    groups = federate.max_worker_count * ceil(per_worker / MAX_GROUP)
    size = ceil(federate.sampled_clients / groups)
    grouped = spec.model_copy(update={"federate": federate.model_copy(update={"together": size})})
    if steps * per_worker < MIN_STEPS or any(validate_federate(grouped)):
        return
    if gains_from_vmap(context, federate.build_arguments, local.batch_size):
        Warn.SLOWER.log(
            "note: this model is small, so federate.together: %d would probably train its clients faster. It changes "
            "only rounding and dropout masks.",
            size,
        )
