"""Pure decision logic of `merge`."""
