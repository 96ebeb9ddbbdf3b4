"""Ending the run or trial that is furthest above its reservation when a node runs short of memory; see `watch`."""
