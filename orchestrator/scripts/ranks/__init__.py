"""The process groups of a script's ranks, and the all-reduce of each step. Start at `step_exchange.py`."""
