"""`ripieno.tune`: an advisor that calls the user's Tune objects, and the trials that report to it."""
