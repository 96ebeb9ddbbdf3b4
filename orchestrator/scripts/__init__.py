"""`balance` and `BackupWorkers`, which run in the processes of a script. Start at `balancing/balanced_epoch.py`.

Users' pickles name the modules `backup_workers` and `transformers_trainer`, so those must stay where they are.
"""
