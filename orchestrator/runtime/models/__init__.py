"""Lookup, loading and validation of existing models and the results of earlier runs."""
