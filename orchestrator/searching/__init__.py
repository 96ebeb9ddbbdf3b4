"""Search spaces, and the searchers that choose the next trial. Pure."""

from ripieno.orchestrator.searching.search_space import Choice, Float, Int, Option, Parameter, Space

__all__ = ["Choice", "Float", "Int", "Option", "Parameter", "Space"]
