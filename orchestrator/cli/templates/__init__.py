"""Project templates for `ripieno new`, also used by `ripieno explain` and `ripieno run task.py`."""
