"""The trials and studies of Optuna objectives. Start at `optuna_trial.py`."""
