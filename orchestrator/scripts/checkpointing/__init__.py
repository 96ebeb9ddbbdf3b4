"""The automatic checkpoints of a script, from which a stopped command continues. Start at `autosave.py`."""
