"""Where a run's time went, accumulated from its journal. Start at `run_statistics.py`."""
