"""Tables and plots that `federate` writes to the run's folder."""
