"""The CPU time of searches and federations, against Optuna and pfl-research."""
