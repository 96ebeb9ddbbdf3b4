"""The `federate` verb."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ripieno._shared.warning_kinds import Warn, WarningText, make_declared_row
from ripieno.orchestrator.engine.core.engine_interfaces import Quorum
from ripieno.orchestrator.engine.core.messages import AGGREGATOR, WORKER, Json
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.federate.inherited_privacy_loss import list_events, load_prior_record, save_privacy_events
from ripieno.orchestrator.federate.malicious_clients import describe_malicious, find_malicious, write_malicious
from ripieno.orchestrator.federate.natural_partition import label_clients
from ripieno.orchestrator.federate.own_training_checks import describe_unused_server
from ripieno.orchestrator.federate.preflight_checks import check_federate, plan_dry_run
from ripieno.orchestrator.federate.privacy_report import (
    EXAMPLE_SITE_SAMPLES,
    collect_sample_privacy_events,
    report_client_privacy,
    report_sample_privacy,
    report_sample_privacy_bound,
)
from ripieno.orchestrator.federate.results.method_names import NOT_FEDLAW, list_rule_notices
from ripieno.orchestrator.federate.spec_validation import validate_single_federation
from ripieno.orchestrator.federate.strategy.client_sampling import ClientSampling
from ripieno.orchestrator.federate.strategy.excluded_clients import describe_untrained
from ripieno.orchestrator.federate.strategy.fedbuff import BufferedFederation
from ripieno.orchestrator.federate.strategy.global_model_versions import FederatedStrategy
from ripieno.orchestrator.federate.strategy.secure_aggregation import SecureFederation
from ripieno.orchestrator.federate.strategy.settings_and_metrics import (
    ClientEvaluationSettings,
    FederationSettings,
    Rounds,
)
from ripieno.orchestrator.federate.strategy.synchronous_rounds import Federation
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runtime.result_files.result_writer_interface import FinishedRun, Pairs, Results
from ripieno.orchestrator.runtime.strategy.learning_rate_scaling import resolve_percentages
from ripieno.orchestrator.runtime.strategy.progress_bar_goal import Goal
from ripieno.orchestrator.runtime.verb.initial_weights import locate_start, resolve_start
from ripieno.orchestrator.runtime.verb.verb_interface import Verb
from ripieno.orchestrator.spec import Federate, Spec
from ripieno.orchestrator.spec.federate_section import EvaluateClients, PriorSteps, SamplePrivacy
from ripieno.orchestrator.text_formatting import format_count
from ripieno.orchestrator.tracking.params_and_tags import METHOD_TAG
from ripieno.orchestrator.train.backup_workers.deadline_and_min_results import Deadline, MinimumResults
from ripieno.orchestrator.train.backup_workers.fixed_backup_workers import First, Static
from ripieno.trainers.aggregation.fedavg import FedAvg, FedProx
from ripieno.trainers.aggregation.fedlaw_paper import FedLawPaper
from ripieno.trainers.aggregation.fednova import FedNova
from ripieno.trainers.aggregation.learned_step import LearnedStep
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.training.training_loop_options import LoopOptions, encode_options

if TYPE_CHECKING:
    from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask


def _get_section(spec: Spec) -> Federate:
    assert spec.federate is not None
    return spec.federate


def _build_strategy(spec: Spec) -> Federation | BufferedFederation | SecureFederation:
    federate = _get_section(spec)
    if federate.aggregation.awaits_traits:
        raise BadInput(
            f"the preflight checks have not loaded the rule {federate.aggregation.name}. Check the spec first"
        )
    settings = build_settings(spec)
    if federate.aggregation.rule.is_buffered:
        return BufferedFederation(settings, federate.aggregation.get_buffer_option("max_staleness"))
    return SecureFederation(settings) if federate.secure_aggregation else Federation(settings)


def build_settings(spec: Spec) -> FederationSettings:
    """Return the settings from which the server, and a site that accepts the spec, build their work items."""
    federate = _get_section(spec)
    aggregation, local, schedule = federate.aggregation, federate.local, federate.local.learning_rate_schedule
    malicious, attack = find_malicious(spec), spec.inject.malicious and spec.inject.malicious.attack
    on_device = spec.builds_on_workers and _may_combine_on_device(federate)
    keeps_updates = on_device and federate.max_worker_count == 1 and _sends_plain_updates(federate) and not malicious
    has_few_inputs = keeps_updates or (_needs_only_mean(federate) and not malicious)
    return FederationSettings(
        seed=spec.seed,
        rounds=Rounds(
            federate.rounds, federate.updates_per_round, federate.sampled_clients, federate.evaluate_every.rounds
        ),
        population=federate.population,
        partition=None if federate.has_real_sites else _encode_partition(spec, federate),
        local={
            "epochs": local.epochs,
            "batch_size": local.batch_size,
            "drop_last": local.drop_last,
            "proximal": aggregation.proximal or local.proximal,
            **({"rule": aggregation.settings} if aggregation.rule.control == "custom" else {}),
            **({"privacy": _encode_sample_privacy(local.privacy)} if local.privacy else {}),
            **{name: value for name, value in encode_options(local, LoopOptions).items() if value is not None},
            **({"steps": local.steps} if local.steps else {}),
        },
        optimizer=local.optimizer.settings,
        rule=aggregation.settings,
        proxy=_encode_proxy(federate),
        decay=local.decay,
        schedule=resolve_percentages(schedule.settings, federate.rounds) if schedule else None,
        control=aggregation.rule.control,
        privacy=federate.privacy.model_dump(exclude={"delta", "epsilon"}) if federate.privacy else None,
        server_optimizer=federate.server_optimizer.settings if federate.server_optimizer else None,
        model=federate.build_arguments,
        started=federate.start is not None,
        min_workers=federate.min_worker_count,
        compression=federate.compression.settings if federate.compression else None,
        draw=_build_client_sampling(federate),
        personal=federate.personal,
        averages_personal=_averages_personal(spec),
        client_state=federate.client_state,
        equal_weights=federate.weighting == "equal",
        unbiased=_needs_correction(federate),
        group_size=federate.group_size,
        summed=federate.group_size > 1 and aggregation.rule.of_mean and federate.privacy is None,
        mean_groups=federate.max_worker_count if _needs_only_mean(federate) and not malicious else 0,
        waits_for_retries=federate.wait_for_retries,
        on_workers=spec.passes_on_workers,
        combines_on_workers=spec.passes_on_workers and aggregation.rule.uses_proxy,
        averages_on_device=spec.builds_on_workers,
        combines_on_device=on_device and (has_few_inputs or aggregation.rule.uses_proxy),
        keeps_updates=keeps_updates,
        client_evaluation=_build_client_evaluation(federate),
        bundles=_may_bundle(federate),
        own_training=bool(federate.own_training),
        sites=spec.served.sites if spec.served else (),
        labels=label_clients(federate),
        keep_best=(federate.keep_best.metric, federate.keep_best.direction) if federate.keep_best else None,
        malicious=malicious,
        attack={"name": attack.name, **attack.options.model_dump()} if attack else None,
    )


def _averages_personal(spec: Spec) -> bool:
    """Return whether the final model gets the mean of the personal tensors. It would void `federate.privacy`."""
    federate = _get_section(spec)
    return bool(federate.personal) and not federate.privacy


def _describe_global_values(spec: Spec) -> str:
    values = "the clients' mean" if _averages_personal(spec) else "the untrained initial values"
    return f"the global model has {values} of the personal tensors"


def _build_client_evaluation(federate: Federate) -> ClientEvaluationSettings | None:
    is_private = federate.privacy or federate.local.privacy
    is_default = federate.personal and federate.evaluate_clients is None and not is_private
    default = EvaluateClients() if is_default else None
    if (options := federate.evaluate_clients or default) is None:
        return None
    return ClientEvaluationSettings(
        options.every.rounds if options.every else federate.rounds, options.clients, options.split
    )


def _needs_only_mean(federate: Federate) -> bool:
    """Return whether simulated clients may be averaged on their workers, because nothing needs a single update."""
    return federate.aggregation.rule.of_mean and _sends_plain_updates(federate)


def _sends_plain_updates(federate: Federate) -> bool:
    """Return whether each round counts all its clients, whose updates follow from the global weights alone."""
    per_client = federate.keeps_client_values or federate.privacy or federate.local.privacy or federate.has_real_sites
    return federate.waits_for_all and not (per_client or federate.own_training)


def _may_combine_on_device(federate: Federate) -> bool:
    """Return whether the rule can compute on a GPU. The other rules, and those of users, expect tensors on the host."""
    is_plain = federate.group_size == 1 and not (federate.privacy or federate.compression)
    return is_plain and federate.aggregation.rule in (FedAvg, FedProx, FedNova, LearnedStep)


def _may_bundle(federate: Federate) -> bool:
    """Return whether nothing depends on the work item in which a client trains, and the user left that open."""
    is_open = federate.together == "auto" and federate.prefetch == 1
    needs_own_item = federate.has_real_sites or federate.compression or federate.local.privacy
    return is_open and federate.waits_for_all and not (needs_own_item or federate.aggregation.rule.is_buffered)


def _needs_correction(federate: Federate) -> bool:
    """Return whether rounds count only some of the available clients, in a mean that must be unbiased."""
    has_gaps = federate.draw.dropout or federate.draw.day or federate.draw.trace
    is_partial = federate.sampled_clients < federate.population or has_gaps or not federate.waits_for_all
    return bool(is_partial) and federate.follows_weights and federate.weighting != "cohort"


def _encode_proxy(federate: Federate) -> Mapping[str, Json]:
    is_balanced = federate.proxy.balanced or federate.aggregation.rule is FedLawPaper
    return {**federate.proxy.model_dump(), "balanced": is_balanced, "simulated": not federate.has_real_sites}


def _encode_sample_privacy(privacy: SamplePrivacy) -> Mapping[str, Json]:
    """Return the DP-SGD settings as work item parameters."""
    before = [[steps.part, steps.times, steps.noise_multiplier] for steps in privacy.before]
    return {**privacy.model_dump(), "before": before}


def _build_client_sampling(federate: Federate) -> ClientSampling:
    options = federate.draw
    part = federate.part if federate.privacy else None
    return ClientSampling(
        options.by == "samples",
        part,
        tuple(options.day),
        options.trace,
        options.dropout,
        options.speeds,
    )


def _encode_partition(spec: Spec, federate: Federate) -> Mapping[str, Json]:
    options: Mapping[str, Any] = federate.partition.options.model_dump()
    if natural := federate.partition.natural:
        options = {"by": natural.by} if natural.by else {}
    return {"kind": federate.partition.name, "clients": federate.population, "seed": spec.seed, **options}


def _build_quorum(spec: Spec) -> Quorum:
    """Build the quorum. With over-sampling, `full` waits for clients_per_round updates, not for all sampled clients."""
    federate = _get_section(spec)
    if federate.aggregation.rule.is_buffered:
        return First()
    whole = federate.quorum.name == "full" and federate.sampled_clients > federate.updates_per_round
    policy = Static(federate.updates_per_round) if whole else federate.quorum.policy()
    if federate.deadline_s is not None:
        policy = Deadline(policy, federate.deadline_s, federate.at_least)
    return MinimumResults(policy) if federate.secure_aggregation else policy


def _get_goal(spec: Spec) -> Goal:
    return Goal("round", float(_get_section(spec).rounds), "rounds")


def _plan(spec: Spec, local: LocalTask) -> Pairs:
    federate = _get_section(spec)
    pairs = []
    if federate.aggregation.rule.uses_proxy:
        drawn = format_count(local.count_proxy_samples(federate.proxy.samples), "samples")
        pairs.append(("proxy set", f"{drawn} of the validation split; {local.samples(Split.VALIDATION):,} are scored"))
    if federate.has_real_sites:
        return [("data", "each site's own"), *pairs, *report_sample_privacy_bound(spec, EXAMPLE_SITE_SAMPLES)]
    samples = local.samples(Split.TRAIN)
    if federate.own_training and not samples:
        return [("data", "each client's own"), *pairs]
    per_client = federate.count_client_samples(samples)
    return [
        ("data", f"{samples:,} samples, about {per_client:,} per client"),
        *pairs,
        *report_sample_privacy_bound(spec, per_client),
    ]


def _describe(spec: Spec) -> Pairs:
    federate = _get_section(spec)
    optimizer, options = federate.local.optimizer, federate.aggregation.options.model_dump()
    length = format_count(federate.local.steps or federate.local.epochs, "steps" if federate.local.steps else "epochs")
    local = f"{length}, batches of {federate.local.batch_size}, {optimizer}"
    shown = ", ".join(f"{name} {value}" for name, value in options.items())
    rule = f"{federate.aggregation.name} ({shown})" if shown else federate.aggregation.name
    if federate.replaced_label:
        rule = f"{federate.replaced_label}, {NOT_FEDLAW}; this release continues it with {federate.aggregation.name}"
    return [
        ("workers", f"{federate.workers}"),
        ("clients", _describe_clients(federate)),
        ("rounds", f"{federate.rounds}, {_describe_quorum(federate)}"),
        ("client", "trains with the task's own code" if federate.own_training else local),
        ("aggregation", rule),
        *([("malicious", f"{spec.inject.malicious}")] if spec.inject.malicious else []),
        *([("compression", f"{federate.compression}")] if federate.compression else []),
        *([("secure sum", "the server sees only the sum of the updates")] if federate.secure_aggregation else []),
        *(
            [
                (
                    "personal",
                    f"{', '.join(federate.personal)}; {_describe_global_values(spec)}",
                )
            ]
            if federate.personal
            else []
        ),
        *report_client_privacy(spec),
    ]


def _describe_clients(federate: Federate) -> str:
    if federate.has_real_sites:
        return f"{federate.workers} sites, {federate.sampled_clients} per round"
    if federate.own_training and federate.partition.name == "iid":
        return f"{federate.population} simulated, {federate.sampled_clients} per round"
    stacked = f", up to {federate.together} trained together" if federate.group_size > 1 else ""
    return (
        f"{federate.population} simulated, {federate.sampled_clients} per round{stacked}, "
        f"{_describe_partition(federate)}"
    )


def _describe_partition(federate: Federate) -> str:
    configured = {
        name: value
        for name, value in federate.partition.options.model_dump(exclude={"names"}).items()
        if value not in (None, "")
    }
    options = ", ".join(f"{name} {value}" for name, value in configured.items())
    return f"{federate.partition.name} ({options})" if options else federate.partition.name


def _describe_quorum(federate: Federate) -> str:
    if federate.aggregation.rule.is_buffered:
        return f"one for every {federate.updates_per_round} updates"
    deadline = "" if federate.deadline_s is None else f", at most {federate.deadline_s:g} s"
    return f"quorum {federate.quorum} of {federate.updates_per_round}{deadline}"


def _load_inputs(spec: Spec) -> Mapping[str, Path]:
    return locate_start(spec, _get_section(spec).start)


def build_preparation(spec: Spec) -> Mapping[str, Mapping[str, Json]]:
    """Return the parameters of "prepare", by role."""
    federate = _get_section(spec)
    local = federate.local
    if federate.own_training:
        model = {"model": federate.build_arguments}
        return {WORKER: {"splits": [Split.TRAIN], "same_data": not spec.served, **model}, AGGREGATOR: model}
    worker: dict[str, Json] = {
        "splits": [Split.TRAIN],
        "same_data": not spec.served,
        "model": federate.build_arguments,
        "batch_size": local.batch_size,
        "optimizer": local.optimizer.settings,
        **({"micro_batch_size": local.micro_batch_size} if local.micro_batch_size else {}),
        **({"together": True} if federate.group_size > 1 else {}),
    }
    return {WORKER: worker, AGGREGATOR: {"model": federate.build_arguments}}


def _write_results(finished: FinishedRun) -> Results:
    from ripieno.orchestrator.federate.results.tables import write_client_metrics, write_federation
    from ripieno.orchestrator.runtime.result_files.model_lineage import build_start_lineage

    assert isinstance(finished.strategy, Federation | BufferedFederation | SecureFederation)
    partition = finished.strategy.partition
    written = write_federation(finished, finished.values.get(partition) if partition else {})
    write_malicious(finished.spec, finished.files.results)
    lineage = build_start_lineage(finished, _get_section(finished.spec).start)
    sums = collect_sample_privacy_events(finished.spec, finished.strategy.state.versions.private_steps)
    if sums:
        save_privacy_events(sums, finished.files.results)
    private = [
        *report_client_privacy(finished.spec, finished.strategy.state.versions.repeated),
        *report_sample_privacy(finished.spec, sums),
    ]
    labels, kept = finished.strategy.settings.labels, _describe_kept_round(finished.strategy)
    rows = [
        *kept.rows,
        *write_client_metrics(finished.strategy.state.versions, finished.files.results, labels),
        *written.rows,
        *describe_malicious(finished.spec),
    ]
    rows = [*_describe_personal(finished), *rows, *finished.strategy.state.versions.weighting.list_warnings()]
    rows = [*rows, *private, *finished.strategy.excluded.rows(labels), *finished.strategy.state.traffic.rows()]
    rows += [make_declared_row(notice) for notice in describe_unused_server(finished.spec)]
    tags = {**lineage.tags, **written.tags, **kept.tags, **{f"ripieno.{name}": text for name, text in private}}
    return Results(
        tags=tags,
        rows=rows,
        parents=lineage.parents,
        partition_tags=_make_partition_tags(_get_section(finished.spec)),
        warnings=_warn_of_untrained_clients(finished.strategy),
    )


def _describe_kept_round(strategy: FederatedStrategy) -> Results:
    if not (selection := strategy.state.versions.selection) or not strategy.finished:
        return Results()
    best = selection.best
    if not best.weights:
        return Results(
            rows=[Warn.WEAKER.row(f"kept the last round, because validation {selection.metric} was never finite")]
        )
    kept = f"the model of round {best.step:,}, validation {selection.metric} {best.value:.4g}"
    return Results(rows=[("kept", kept)], tags={"ripieno.kept_round": str(best.step)})


def _warn_of_untrained_clients(strategy: FederatedStrategy) -> list[WarningText]:
    if not (trained := strategy.state.versions.trained):
        return []
    failures = sum(strategy.excluded.times.values()) + strategy.excluded.others
    warning = describe_untrained(len(trained), strategy.settings.population, failures)
    return [Warn.WEAKER.text(warning)] if warning else []


def _describe_personal(finished: FinishedRun) -> Pairs:
    from ripieno.orchestrator.federate.results.personal_models import ARCHIVE

    if not (isinstance(finished.strategy, Federation) and (refs := finished.strategy.state.personal)):
        return ()
    saved = f"{format_count(len(refs), 'clients')} in results/{ARCHIVE}"
    if not _get_section(finished.spec).personal:
        return [("client state", saved)]
    return [
        ("personal models", f"{saved}; load one with ripieno.load(RUN, client={min(refs, key=int)})"),
        ("", f"for the test and validation metrics, {_describe_global_values(finished.spec)}"),
    ]


def _make_partition_tags(federate: Federate) -> Mapping[str, str]:
    """Return the tags that describe the simulated partition; none for real sites."""
    if federate.has_real_sites:
        return {}
    return {"ripieno.clients": str(federate.population), "ripieno.partition": _describe_partition(federate)}


def _resolve(spec: Spec) -> Spec:
    """Record the privacy loss of earlier runs in the spec, because they may be deleted before this one resumes."""
    spec = resolve_start(spec)
    federate = _get_section(spec)
    if federate.local.privacy is None:
        return spec
    before = [PriorSteps(**sums._asdict()) for sums in list_events(load_prior_record(spec).samples)]
    privacy = federate.local.privacy.model_copy(update={"before": before})
    local = federate.local.model_copy(update={"privacy": privacy})
    return spec.model_copy(update={"federate": federate.model_copy(update={"local": local})})


def _describe_method(spec: Spec, outcome: Outcome) -> str:
    rule = outcome.tags.get(METHOD_TAG, _get_section(spec).method)
    return f"aggregation {rule}"


FEDERATE = Verb(
    _build_strategy,
    _build_quorum,
    _get_goal,
    _plan,
    _describe,
    _load_inputs,
    _write_results,
    build_preparation,
    resolved=_resolve,
    resolved_keys=("federate.local.privacy.before",),
    notices=lambda spec: [*list_rule_notices([_get_section(spec)]), *describe_unused_server(spec)],
    describe_method=_describe_method,
    validate=validate_single_federation,
    preflight=check_federate,
    dry_run=plan_dry_run,
)
