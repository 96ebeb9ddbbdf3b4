"""The `flower` verb, which runs a Flower project with its own server."""
