"""The `train` verb: synchronous data-parallel training."""
