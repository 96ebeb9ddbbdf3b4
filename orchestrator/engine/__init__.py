"""The state machine that drives every run, with its journal, storage, pools of workers and parameter ranges.

Start at `core/state_machine.py` and `worker_pools/event_loop.py`. Its part of `cluster/` is `worker_connections/` and
`shared_memory.py`, which carry work items and tensors.
"""
