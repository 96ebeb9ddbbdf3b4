"""The audit, which only reads, and finds the state and the files that a script's checkpoint does not hold."""
