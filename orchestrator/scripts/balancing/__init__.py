"""`ripieno.distributed.balance`, which runs in the processes of a script. Start at `balanced_loader.py`."""
