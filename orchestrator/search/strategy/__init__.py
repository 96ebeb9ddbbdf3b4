"""Pure decision logic of `search`."""
