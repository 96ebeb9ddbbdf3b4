"""Backup workers for a script that keeps its loop, instead of iterating over `balance`."""
