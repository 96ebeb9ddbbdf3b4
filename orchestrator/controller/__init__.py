"""The controller: the queue of one cluster, its scheduling decision, and its nodes and users.

Start at `run_scheduling_pass.py`, which calls `decide` in `scheduling/decision.py` and starts each run's engine.
Its part of `cluster/` is `launchers/node_grant.py`, `launchers/granted_ray_launcher.py` and `launchers/node_check.py`.
"""
