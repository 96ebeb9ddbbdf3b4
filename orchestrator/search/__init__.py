"""Searches: their methods, AutoHAS, the processes of trials, and the adapters of Optuna and Tune.

Start at `verb_definition.py` and `methods/searcher_interface.py`, and for AutoHAS at
`autohas/strategy/supernet_search.py`. Its part of `trainers/` is `operations/search/` and `models/supernet_*.py`.
"""
