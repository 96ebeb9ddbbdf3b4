"""Each client's updates and weights in an event batch, for the outcome log. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from ripieno.orchestrator.engine.core.messages import Actions, ClientShare, ClientUpdate, Counts, WorkResult
from ripieno.orchestrator.federate.strategy.client_bundling import BUNDLE, unpack_result
from ripieno.orchestrator.federate.strategy.settings_and_metrics import METRIC
from ripieno.orchestrator.federate.strategy.synchronous_rounds import list_clients, split_client_results


def add_clients(actions: Actions) -> Actions:
    """Return the actions with the `client_updates` and `client_shares` of their completed work."""
    if not actions.completed:
        return actions
    updates: list[ClientUpdate] = []
    shares: list[ClientShare] = []
    for completed in actions.completed:
        work = completed.work
        if work.kind == BUNDLE:
            updates += (update for single in unpack_result(completed)[0] for update in _list_updates(single))
        elif work.counts is Counts.QUORUM and ("client" in work.params or "clients" in work.params):
            updates += _list_updates(completed)
        elif completed.result.failure is None:
            shares += _list_shares(completed)
    return replace(actions, client_updates=updates, client_shares=shares)


def _list_updates(completed: WorkResult) -> Iterator[ClientUpdate]:
    work, result, _ = completed
    results: Any = [(name, result.metrics, result.failure) for name in list_clients(work)]
    if "clients" in work.params and not result.failure:
        results = split_client_results(completed)
    for name, metrics, failure in results:
        loss = metrics.get("loss", metrics.get(f"{METRIC}loss"))
        yield ClientUpdate(name, failure is not None, metrics.get("samples"), loss)


def _list_shares(completed: WorkResult) -> list[ClientShare]:
    params: Any = completed.work.params
    if completed.work.kind == "secure_sum":
        given = list(params["there"].items())
    elif completed.work.kind == "combine":
        given = [(update["client"], update["weight"]) for update in params["updates"]]
    else:
        return []
    total = sum(weight for _, weight in given) or 1.0
    return [ClientShare(name, completed.result.metrics.get(f"lambda.{name}", weight / total)) for name, weight in given]
