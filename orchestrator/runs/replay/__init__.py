"""Replaying stored runs, and copying them: to bundles, exports and MLflow, and from backups."""
