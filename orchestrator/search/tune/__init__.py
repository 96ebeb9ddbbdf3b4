"""`ripieno.tune`: an advisor that calls the user's Tune objects, and the trials that report to it.

Start at `tune_advisor.py`, which implements `methods/advisor_interface.py`.
"""
