"""The ranges of parameters that specs, searches and merges share. Pure."""

from ripieno.orchestrator.engine.spaces.search_space import Choice, Float, Int, Option, Parameter, Space

__all__ = ["Choice", "Float", "Int", "Option", "Parameter", "Space"]
