"""The summary of a run: its outcome, its workers' timings and its failures."""
