"""The privacy cost of the rounds that a federation repeats, when it goes back to a snapshot.

The models of the first attempt have left the server, so both attempts count. Noise is never seeded, so the second one
has its own.
"""

from __future__ import annotations

from collections.abc import Iterable

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core import Core
from ripieno.orchestrator.engine.core.messages import Result
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.federate.inherited_privacy_loss import list_events, load_prior_record
from ripieno.orchestrator.federate.strategy.global_model_versions import FederatedStrategy, GlobalModel
from ripieno.orchestrator.federate.strategy.synchronous_rounds import Federation
from ripieno.orchestrator.spec import Federate, Spec
from ripieno.orchestrator.spec.federate_section import GaussianMechanism
from ripieno.trainers.training.privacy_accounting import compute_epsilon
from ripieno.trainers.weights.privacy_loss_metadata import Ledger


def charge_repeated_rounds(spec: Spec, core: Core, discarded: Iterable[Result], writer: str) -> None:
    """Add the rounds in these results to the privacy that a core's federation has spent. Other runs stay as they are.

    Args:
        discarded: The results after the core's state, in order.
        writer: The release that can continue after those results instead.

    Raises:
        BadInput: The remaining rounds would then exceed a privacy budget.
    """
    federate, strategy = spec.federate, core.strategy
    if (
        federate is None
        or not (federate.privacy or federate.local.privacy)
        or not isinstance(strategy, FederatedStrategy)
    ):
        return
    results = [result for result in discarded if result.failure is None]
    ends = [
        index for index, result in enumerate(results) if "counted" in result.metrics and "weights" in result.outputs
    ]
    versions = strategy.state.versions
    versions.repeated += len(ends)
    updates = [result.metrics for result in results]
    if ends and federate.privacy and federate.part < 1 and isinstance(strategy, Federation):
        # The accountant takes each round's sample to be a new one, so the open round's updates are discarded too.
        counted = [item.result.metrics for round_ in core.state.rounds.values() for item in round_.counted]
        updates += [*counted, *(update.metrics for update in strategy.state.sent)]
        core.drop_round(strategy.restart_round())
    # A client trains once in a round, and the server has also seen the updates of the round that had not ended.
    versions.private_steps.add_repeated(updates, len(ends) + 1)
    _require_budgets(spec, federate, versions, writer)
    if ends:
        Warn.RECOVERED.emit("privacy_spent_again", rounds=len(ends), so="the reported epsilon includes both attempts")


def _require_budgets(spec: Spec, federate: Federate, versions: GlobalModel, writer: str) -> None:
    prior = load_prior_record(spec)
    planned: list[tuple[str, GaussianMechanism | None, Ledger, float, int]] = [
        ("federate.privacy", federate.privacy, prior.clients, federate.part, federate.rounds + versions.repeated)
    ]
    for samples, repeated in versions.private_steps.repeated.items():
        part, steps = federate.steps(samples)
        planned.append(("federate.local.privacy", federate.local.privacy, prior.samples, part, steps + int(repeated)))
    for key, privacy, ledger, part, times in planned:
        if privacy is None or privacy.epsilon is None:
            continue
        epsilon = compute_epsilon(part, times, privacy.noise_multiplier, privacy.delta, list_events(ledger))
        if epsilon > privacy.epsilon:
            raise BadInput(
                f"{key}.epsilon is {privacy.epsilon:g}, but the run would spend {epsilon:.3g} by repeating the rounds "
                f"after its newest snapshot. Install {writer}, which resumes it without repeating them"
            )
