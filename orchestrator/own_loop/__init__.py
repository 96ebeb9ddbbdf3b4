"""Backup workers in a script with its own training loop. This package runs in the script's processes."""
