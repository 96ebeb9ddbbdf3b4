"""The choice of where a run executes and logs. Start at `decision.py`; the defaults are in `entry_points.py`."""
