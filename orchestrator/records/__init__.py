"""Stored runs: their readers, and the migrations that bring those of earlier releases to today's format.

Start at `stored_outcomes.py`; `migrations/conversion.py` converts a run. Nothing here imports a strategy.
"""
