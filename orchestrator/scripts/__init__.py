"""Users' own scripts: their launcher, `balance`, `BackupWorkers` and automatic checkpoints.

Start at `command/verb_definition.py` for the engine's side, and at `balancing/balanced_epoch.py` for the script's.
`ray_jobs/` gives a command a Ray cluster of its own. Its part of `cluster/` is `subprocess_supervision.py`. It shares
`trainers/gradient_exchange/` with `train`.
"""
