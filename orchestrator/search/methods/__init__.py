"""The searchers, samplers and pruners that choose and stop trials. Pure. Start at `searcher_interface.py`."""
