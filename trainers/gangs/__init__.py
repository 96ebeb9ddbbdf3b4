"""A model in several processes that are one worker. Imports nothing: who only speaks of gangs does not need torch."""

TRAINER = "trainer"
"""The parameter that makes a piece of work a gang's; says how they train, see `training.Training`."""

RANKS = "ranks"
"""The metric of how many processes did it; as a parameter, how many are to: else all that the worker has."""

SHARDED = "sharded"
"""The parameter of work that ranks do on their own shards of a replica; see `sharded_replica`."""
