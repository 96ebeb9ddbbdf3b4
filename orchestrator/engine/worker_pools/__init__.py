"""Pools, which carry assignments to workers and results back: in-process, simulated or remote."""
