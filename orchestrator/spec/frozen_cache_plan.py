"""A stage's options for the cache of frozen blocks. They follow from the stored spec, so a resume has the same."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ripieno.orchestrator.spec.validation_errors import Keys
from ripieno.trainers.model_execution_options import FrozenCacheOptions

if TYPE_CHECKING:
    from ripieno.orchestrator.spec.top_level_schema import Spec

WORKERS_PER_HOST = 8
TRAINED_SHARE = 1 / 3
"""The share of its epochs that a search is taken to train, since it stops most trials early."""


def find_cache_conflict(spec: Spec) -> Keys | None:
    """Return the key under which no pass can use the cache, if any."""
    federate = spec.federate
    conflicts: dict[Keys, object] = {
        (spec.verb, "trainer"): spec.trainer,
        ("federate", "clients"): federate and federate.has_real_sites,
        ("federate", "local", "privacy"): federate and federate.local.privacy,
        ("federate", "own_training"): federate and federate.own_training,
        ("search", "method", "autohas"): spec.search and spec.search.has_supernet,
    }
    return next((keys for keys, value in conflicts.items() if value), None)


def plan_frozen_cache(spec: Spec) -> FrozenCacheOptions | None:
    """Return the options of the cache, or None if it is off or no sample is seen twice."""
    train, federate, search = spec.train, spec.federate, spec.search
    loop = train or (federate and federate.local) or search
    if not (spec.cache_frozen and loop and spec.task) or find_cache_conflict(spec):
        return None
    workers, samples = spec.section.max_worker_count, None
    if train:
        epochs = train.epochs
        samples = train.max_steps and train.max_steps * train.local_steps * train.batch_size * workers
    elif federate:
        local, updates = federate.local, federate.rounds * federate.sampled_clients
        epochs = updates * (local.steps or local.epochs) / federate.population
        samples = local.steps and updates * local.steps * local.batch_size
    else:
        epochs = search.epochs if search else 1.0
    repeats = max(search.trials * TRAINED_SHARE, 1) if search else 1
    repeats /= max(workers / WORKERS_PER_HOST, 1)
    if epochs * repeats < 2 and spec.cache_frozen == "auto":
        return None
    return FrozenCacheOptions(
        is_forced=spec.cache_frozen is True,
        budget_bytes=int(spec.cache_frozen_gb * 1e9),
        batch_size=min(loop.micro_batch_size or loop.batch_size, loop.batch_size),
        epochs=epochs * repeats,
        samples=samples * repeats if samples else None,
    )
