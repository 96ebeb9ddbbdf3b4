"""Code that only the runs of earlier releases reach. `replay` and `lifecycle` call it, and it imports neither."""
