"""What every verb is built on: the `Verb` interface, worker processes, users' code, models and result files.

Start at `verb/verb_interface.py` and `workers/worker_main_loop.py`. Its part of `cluster/` is `launchers/` and
`forkserver/`, which start the workers. They execute `trainers/operations/` on a Task of `trainers/tasks/`.
"""
