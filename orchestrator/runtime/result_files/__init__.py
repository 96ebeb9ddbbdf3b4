"""Shared code for the tables and plots in a run's `results` folder."""
