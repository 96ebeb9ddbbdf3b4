"""The changes to what a run decides or computes, each with the behavior version that introduced it.

A stored run is read by feeding its journal to the core again, and its tensors are computed again from its work items.
It must therefore keep the behavior of the release that started it, whose version it records as `Spec.behavior`. Only
this module knows what a version means. Other code asks for a change by name:

    if behaviors.seeds_gradients_by_block(spec.behavior): ...
"""

from collections.abc import Callable
from typing import Final, TypeAlias

BEHAVIOR: Final = 4
"""The version of new runs, and the newest one that this code can read."""

FIRST_BEHAVIOR: Final = 1
"""The version of all runs that recorded none. It has none of the changes."""

Change: TypeAlias = Callable[[int], bool]
"""Return whether runs of a behavior version have the change."""


def _since(version: int) -> Change:
    return lambda behavior: behavior >= version


# -- Version 2: train -------------------------------------------------------------------------------------------------

measures_round_tails = _since(2)
"""Quorums get the time from meeting the quorum until the next round opens; see `Evidence.tails_s`."""

spaces_gradient_statistics = _since(2)
"""The costly gradient statistics are computed at the quorum's `statistics_every`, instead of in every step."""

allows_rough_norms = _since(2)
"""The norms of single gradients may be less precise where they do not affect a step's size."""

seeds_gradients_by_block = _since(2)
"""A gradient's RNGs are seeded by its block of data instead of its work id."""

calls_step_hooks = _since(2)
"""The task's step hooks are checked and called, and work items carry the progress that hooks see."""

# -- Version 3: train -------------------------------------------------------------------------------------------------

grants_leases = _since(3)
"""The members of an all-reduce take many steps under one lease, instead of one step per request."""

deals_blocks_into_queues = _since(3)
"""Blocks of data are dealt into a queue per worker, instead of being taken or reserved at each request."""

schedules_by_planned_steps = _since(3)
"""A step advances the learning rate schedule by its share of a planned step, and never beyond the last one."""

counts_steps_by_batch_size = _since(3)
"""The steps of each global batch size are counted for the summary, also without an elastic batch."""

waits_for_retries = _since(3)
"""By default, a step or federated round waits for a batch or client whose previous result missed the quorum."""

skips_stalled_gradients = _since(3)
"""An all-reduce with backup workers gives up on a counted gradient whose backward pass stalls."""

decays_timeouts = _since(3)
"""The longest durations, from which an all-reduce derives its timeouts, decay with each step."""

grows_link_probes = _since(3)
"""A slow link is measured again with larger probes before its host is excluded, and hosts alternate who sends first."""

discounts_excluded_workers = _since(3)
"""A worker that is excluded from the all-reduce does not count toward `min_workers`."""

steps_single_gang_in_place = _since(3)
"""The only multi-process worker overwrites its optimizer's state instead of copying it."""

# -- Version 3: search ------------------------------------------------------------------------------------------------

seeds_subnets_by_block = _since(3)
"""A gradient's subnet is sampled by its block of data instead of its work id, so that a retry is the same work."""

keeps_timing_supernet = _since(3)
"""A supernet's training is fitted to the GPU-seconds that remain, instead of to the times of its first gradients."""
