"""The models and the training state of `BackupWorkers` on one rank. Start at `loop_replica.py`."""
