"""One package per verb."""
