"""Gangs: workers made of several processes that run DDP, FSDP or DeepSpeed. This module does not import torch."""

TRAINER = "trainer"
"""The work item parameter that selects gang execution; see `settings.Training`."""

RANKS = "ranks"
"""As a metric, the number of ranks used. As a parameter, the number to use (default: all of the worker's)."""

SHARDED = "sharded"
"""The parameter of work items in which each rank uses its own shard of a replica; see `sharded_model_all_reduce`."""
