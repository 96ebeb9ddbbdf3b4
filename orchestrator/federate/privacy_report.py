"""Reports of a federated run's privacy loss, before and after it runs."""

from __future__ import annotations

from collections.abc import Sequence

from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.federate.inherited_privacy_loss import extend_record, list_events, load_prior_record
from ripieno.orchestrator.federate.strategy.fedbuff import BufferedFederation
from ripieno.orchestrator.federate.strategy.privacy_spent import PrivateStepCounts
from ripieno.orchestrator.federate.strategy.secure_aggregation import SecureFederation
from ripieno.orchestrator.federate.strategy.synchronous_rounds import Federation
from ripieno.orchestrator.runtime.result_files.result_writer_interface import Pairs
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.federate_section import GaussianMechanism
from ripieno.trainers.training.privacy_accounting import compute_epsilon, compute_sampling
from ripieno.trainers.weights.model_description import write_privacy_record
from ripieno.trainers.weights.privacy_loss_metadata import Ledger, PrivacyEvent

SAMPLES = "privacy of samples"
EXAMPLE_SITE_SAMPLES = 1000
"""Example number of samples at a site, whose real number is not known in advance."""


def report_client_privacy(spec: Spec, repeated: int = 0) -> Pairs:
    """Report the client-level privacy loss, including that of the runs that this one starts from."""
    federate = spec.federate
    if federate is None or federate.privacy is None:
        return []
    ledger = load_prior_record(spec).clients
    before = list_events(ledger)
    epsilon = _format_epsilon(federate.privacy, federate.part, federate.rounds + repeated, before)
    rounds = (
        f"{federate.rounds} rounds"
        + (f", {repeated} repeated ones" if repeated else "")
        + (f" and {sum(sums.times for sums in before)} earlier ones" if before else "")
    )
    return [("privacy", f"{epsilon}, for each client after {rounds}{_describe_uncounted(ledger)}")]


def report_sample_privacy_bound(spec: Spec, per_client: int) -> Pairs:
    """Report an upper bound on the sample-level privacy loss of a client with `per_client` samples."""
    federate = spec.federate
    if federate is None or federate.local.privacy is None:
        return []
    ledger = load_prior_record(spec).samples
    before = list_events(ledger)
    epsilon = _format_epsilon(federate.local.privacy, *federate.steps(per_client), before)
    whole = (
        f"all {federate.rounds} rounds" + (" and in the earlier runs" if before else "") + _describe_uncounted(ledger)
    )
    return [(SAMPLES, f"at most {epsilon}, for a client with {per_client:,} samples that takes part in {whole}")]


def collect_sample_privacy_events(spec: Spec, step_counts: PrivateStepCounts) -> Sequence[PrivacyEvent]:
    """Return the privacy events of earlier runs, followed by that of this run's most exposed client."""
    assert spec.federate is not None
    local = spec.federate.local
    if local.privacy is None or not step_counts.samples:
        return ()
    noise, delta = local.privacy.noise_multiplier, local.privacy.delta
    found = [
        PrivacyEvent(compute_sampling(int(samples), local.batch_size, 1)[0], int(steps), noise)
        for samples, steps in step_counts.iter_worst_cases()
    ]
    return (*list_events(load_prior_record(spec).samples), max(found, key=lambda sums: compute_epsilon(*sums, delta)))


def report_sample_privacy(spec: Spec, sums: Sequence[PrivacyEvent]) -> Pairs:
    """Report the worst-case sample-level privacy loss of these events."""
    federate = spec.federate
    if federate is None or federate.local.privacy is None or not sums:
        return []
    *before, last = sums
    epsilon = _format_epsilon(federate.local.privacy, last.part, last.times, tuple(before))
    history = (", including earlier runs" if before else "") + _describe_uncounted(load_prior_record(spec).samples)
    return [(SAMPLES, f"{epsilon}, for each sample of any client{history}")]


def record_privacy(spec: Spec, strategy: Strategy, files: RunFolder, weights_sha256: str) -> None:
    """Store the privacy loss of a run of any verb, and of its ancestors, in its model file. Raises OSError."""
    sample_event, repeated = None, 0
    if isinstance(strategy, Federation | BufferedFederation | SecureFederation):
        repeated = strategy.state.versions.repeated
        *_, sample_event = None, *collect_sample_privacy_events(spec, strategy.state.versions.private_steps)
    key = f"run:{files.run}#{weights_sha256[:16]}"
    write_privacy_record(extend_record(load_prior_record(spec), spec, key, sample_event, repeated), files.model)


def _describe_uncounted(ledger: Ledger) -> str:
    labels = dict.fromkeys(key.rpartition("#")[0] or key for key, event in ledger.items() if event is None)
    return (
        f"; not counted in epsilon: the training of {', '.join(labels)}, which has no known privacy guarantee"
        if labels
        else ""
    )


def _format_epsilon(privacy: GaussianMechanism, part: float, times: int, before: tuple[PrivacyEvent, ...] = ()) -> str:
    epsilon = compute_epsilon(part, times, privacy.noise_multiplier, privacy.delta, before)
    return f"epsilon {epsilon:.3g} at delta {privacy.delta:g}"
