"""The form in which a spec enters the key of a script's call. It is frozen, so an upgraded script finds its runs."""

from __future__ import annotations

from typing import Any

from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.search_section import Method


def dump_for_call_key(spec: Spec) -> dict[str, Any]:
    """Return a spec as plain data, with the search defaults of format 5 for the keys that it leaves open."""
    data = spec.model_dump(mode="json", exclude={"tracking", "format"})
    for search, dumped in zip(
        (spec.search, *(stage.search for stage in spec.then)), (data, *data["then"]), strict=True
    ):
        if search is not None and "method" not in search.model_fields_set:
            dumped["search"]["method"] = Method.model_validate("asha").model_dump(mode="json")
        match dumped["search"]:
            case {"method": {"autohas": {"cost": {"min_share": None} as cost}}}:
                cost["min_share"] = 0.0
    if spec.searches_objective:
        data["search"]["confirm"] = data["search"]["confirm"] or {"top": 3, "seeds": 2}
    return data
