"""The selection of tests for `.ci/run`, and the count of their outcomes. Start at `selection.py`."""
