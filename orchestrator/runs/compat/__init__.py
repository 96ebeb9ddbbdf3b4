"""Code that only the runs of earlier releases reach. `replay` and `running` call it, and it imports neither."""
