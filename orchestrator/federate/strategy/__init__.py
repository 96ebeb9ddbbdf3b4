"""Pure decision logic of `federate`."""
