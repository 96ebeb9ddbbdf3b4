"""Federated learning: its rounds, real sites and Flower projects.

Start at `verb_definition.py` and `strategy/synchronous_rounds.py`. Its part of `trainers/` is `aggregation/`, which has
the rules, such as FedLAW in `fedlaw_paper.py`, and `secure_aggregation/`, `operations/federate/` and `tasks/flower/`.
"""
