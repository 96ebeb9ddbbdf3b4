"""A team's day on a real cluster, in one hour; see `__main__`."""
