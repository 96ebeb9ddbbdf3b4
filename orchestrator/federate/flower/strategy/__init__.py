"""The strategies of a Flower project."""
