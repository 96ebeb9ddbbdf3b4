"""Tables and plots that `merge` writes to the run's folder."""
