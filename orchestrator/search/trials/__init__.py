"""Trials of a search over a user's function or command, each in a child process of a worker. No torch is imported."""
