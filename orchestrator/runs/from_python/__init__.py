"""Runs that a Python script starts with `ripieno.run`, `search`, `merge` or `tune`. Start at `script_runs.py`."""
