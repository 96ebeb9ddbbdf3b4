"""Federated experiments: a comparison table, a search, and personalization."""
