"""Merging and ensembles, and the two other verbs that start from trained models, `compress` and `predict`.

Start at `verb_definition.py` and `strategy/best_merge_selection.py`. Its part of `trainers/` is `merging/`, which has
the methods, `model_compression/` and `operations/merge/`.
"""
