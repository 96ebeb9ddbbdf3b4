"""The implementations of the functions that `ripieno` exports, such as `run`, `search` and `merge`."""
