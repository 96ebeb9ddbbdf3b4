"""The `search` verb: hyperparameter and architecture search."""
