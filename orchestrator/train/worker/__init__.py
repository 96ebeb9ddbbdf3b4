"""A worker's part in leases and in the all-reduce. Start at `lease_execution.py`."""
