"""The `quorum` option: one of the registered quorums that work with rounds."""

from __future__ import annotations

from ripieno.orchestrator.engine.components import QUORUMS, get_needs, make_quorum
from ripieno.orchestrator.engine.core.engine_interfaces import Quorum as Policy
from ripieno.orchestrator.engine.core.quorum_config_requirements import Need
from ripieno.orchestrator.spec.schema_generation import add_choices
from ripieno.orchestrator.spec.shared_sections import OneOf, format_choice

ROUND_QUORUMS = {name: made for name, made in QUORUMS.items() if Need.NO_ROUNDS not in get_needs(name)}


@add_choices(ROUND_QUORUMS)
class Quorum(OneOf):
    """The rule for how many results close a round: a name, or a name with options."""

    @property
    def needs(self) -> frozenset[Need]:
        return get_needs(self.name)

    @property
    def results(self) -> int | None:
        """The fixed number of results `k`, if the quorum has that option."""
        k: int | None = getattr(self.options, "k", None)
        return k

    def policy(self) -> Policy:
        return make_quorum(self.name, **self.options.model_dump())


def list_quorums_without(*needs: Need) -> str:
    """List the quorums that have none of these needs: "full, static: {k: N} or rate"."""
    *others, last = (
        format_choice(name, dict.fromkeys(Quorum.required(name), "N"))
        for name in ROUND_QUORUMS
        if get_needs(name).isdisjoint(needs)
    )
    return f"{', '.join(others)} or {last}"


POLICIES = tuple(name for name in ROUND_QUORUMS if not Quorum.required(name))
"""Quorums without required options."""
