"""Synchronous data-parallel training of a Task, with dynamic backup workers.

Start at `strategy/step_driver.py` and `backup_workers/dynamic_backup_workers.py`. Its part of `trainers/` is
`gradient_exchange/`, `gradient_compression/` and `hooks/`.
"""
