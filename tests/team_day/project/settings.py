"""The file that users edit. Every result depends on it."""

FACTOR = 2
