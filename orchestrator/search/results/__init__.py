"""Tables and plots that `search` writes to the run's folder."""
