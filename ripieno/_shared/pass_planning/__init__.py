"""The planner of a step's passes, which scripts, strategies and the workers of a Task share. It is not public."""
