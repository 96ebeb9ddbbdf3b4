"""Confinement of a run's processes to its own files, variables and signals."""
