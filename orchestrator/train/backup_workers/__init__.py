"""Quorums: pure rules for how many results close a round.

To add one, write its file, register it in `engine/components.py` and document it. Validation, simulation and the
contract suite use the registry. A quorum's options are its fields, annotated with `Meta`; an option named `k` always
means a number of results that each round must request. Its `needs` attribute lists what it requires besides timings.
"""
