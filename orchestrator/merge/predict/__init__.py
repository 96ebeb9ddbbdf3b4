"""The `predict` verb: batch inference."""
