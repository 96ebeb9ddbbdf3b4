"""Preflight checks: validation of a spec against its environment before a run starts."""

from ripieno.orchestrator.runs.preflight.validate_spec import check

__all__ = ["check"]
