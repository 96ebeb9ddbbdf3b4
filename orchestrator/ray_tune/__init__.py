"""The translation of a Ray Tune experiment onto a search over a function; see `ripieno.tune`."""
