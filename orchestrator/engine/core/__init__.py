"""The pure state machine that drives every run, and its interfaces."""

from ripieno.orchestrator.engine.core.state_machine import Core

__all__ = ["Core"]
