"""Post-training compression of a model's weights, for the `compress` verb."""
