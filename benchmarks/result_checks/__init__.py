"""The cost of the checks that stand before a result."""
