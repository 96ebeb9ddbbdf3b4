"""The default metric of a federated search in which only the clients evaluate."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from ripieno.orchestrator.engine.core.messages import NONE
from ripieno.orchestrator.engine.spaces.trial_score import infer_direction
from ripieno.orchestrator.federate.strategy.client_evaluation import ClientEvaluation
from ripieno.orchestrator.federate.strategy.global_model_versions import FederatedStrategy
from ripieno.orchestrator.federate.strategy.settings_and_metrics import METRIC
from ripieno.orchestrator.federate.verb_definition import FEDERATE
from ripieno.orchestrator.search.federated.spec_validation import find_first_trial
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.validation_errors import Violation, reject

if TYPE_CHECKING:
    from ripieno.trainers import Context


def choose_client_metric(spec: Spec, context: Context) -> Iterator[Violation]:
    """Yield a fallback for `search.metric`, if it is open and a client reports no `accuracy` for the initial model."""
    search = spec.search
    if search is None or "metric" in search.model_fields_set:
        return
    names = _list_client_metrics(spec, context)
    if not names or search.metric in names:
        return
    directions = [search.mode, None] if search.mode else ["max", "min"]
    usable = [name for direction in directions for name in names if infer_direction(name) == direction]
    why = f"is not set, and the clients report {', '.join(names)}. Set it to one of them, and set search.mode."
    yield reject(("search", "metric"), why)._replace(fallback=next(iter(usable), ""))


def _list_client_metrics(spec: Spec, context: Context) -> list[str]:
    from ripieno.trainers import run_kind

    if (trial := find_first_trial(spec)) is None:
        return []
    try:
        strategy = FEDERATE.strategy(trial)
        assert isinstance(strategy, FederatedStrategy)
        model = strategy.settings.model
        request = next(ClientEvaluation(1, NONE).take_requests(strategy.settings, frozenset()))
        inputs = {"weights": context.model(model).weights()}
        _, metrics = run_kind(request.kind, inputs, {**request.params, "model": model}, context)
    except Exception, SystemExit:  # a client may need to train first; a trial then names the metrics
        return []
    return [name.removeprefix(METRIC) for name in metrics if name.startswith(METRIC)]
