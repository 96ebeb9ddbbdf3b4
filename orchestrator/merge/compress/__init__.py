"""The `compress` verb: the smallest model file whose metric stays within a bound."""
