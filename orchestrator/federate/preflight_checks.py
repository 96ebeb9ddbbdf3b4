"""Preflight checks of `federate`: optimizers, data, privacy budget and initial weights."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.federate.imported_rule_checks import check_imported_rule
from ripieno.orchestrator.federate.inherited_privacy_loss import list_events, load_prior_record
from ripieno.orchestrator.federate.malicious_clients import check_malicious
from ripieno.orchestrator.federate.natural_partition import check_clients
from ripieno.orchestrator.federate.own_training_checks import check_own_training
from ripieno.orchestrator.federate.spec_validation import validate_federate
from ripieno.orchestrator.federate.together_advice import advise_on_together
from ripieno.orchestrator.runtime.verb.check_initial_weights import check_start
from ripieno.orchestrator.runtime.verb.check_optimizer import check_optimizer_section, check_scheduler
from ripieno.orchestrator.runtime.verb.verb_interface import StageDryRun
from ripieno.orchestrator.spec.federate_section import Federate, GaussianMechanism, SamplePrivacy
from ripieno.orchestrator.spec.shared_sections import Optimizer
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, format_keys, reject
from ripieno.trainers.tasks.dataset_splits import Split

if TYPE_CHECKING:
    from torch.utils.data import Dataset

    from ripieno.trainers import Context
    from ripieno.trainers.weights.privacy_loss_metadata import PrivacyEvent


def check_federate(spec: Spec, context: Context | None) -> Iterator[Violation]:
    """Run the preflight checks of `federate`. Cost: loads the training and validation data."""
    federate = spec.federate
    assert federate is not None
    if federate.aggregation.awaits_traits:  # it cannot be imported, which is reported
        return
    if federate.aggregation.is_imported and (invalid := [*check_imported_rule(federate)]):
        yield from invalid
        return
    if federate.partition.natural or federate.aggregation.is_imported:  # the spec was validated with less knowledge
        yield from validate_federate(spec)
    if problem := federate.aggregation.check_cohort_size(federate.updates_per_round):
        paths = (("federate", "aggregation"), ("federate", "clients_per_round"), ("federate", "clients"))
        yield Violation(paths, f"federate.aggregation: {problem}.")
    yield from check_optimizer_section(("federate", "local", "optimizer"), federate.local.optimizer)
    if (schedule := federate.local.learning_rate_schedule) is not None:
        yield from check_scheduler("federate.local", schedule, federate.local.optimizer, federate.rounds - 1)
    if federate.server_optimizer is not None:
        yield from check_optimizer_section(("federate", "server_optimizer"), federate.server_optimizer)
    if context is not None and federate.own_training and (conflicts := [*check_own_training(spec, context)]):
        yield from conflicts
    elif context is not None:
        yield from _check_data(context, federate)
        if federate.aggregation.rule.uses_proxy:
            _warn_of_missing_classes(context, federate)
        yield from _check_personal(context, federate)
        yield from _check_dp_sgd_model(context, federate)
        yield from check_malicious(spec, context)
    yield from check_budgets(spec, federate, _count_samples_per_client(context, federate))
    if federate.start is not None:
        yield from check_start(spec, federate.start, context)


def _check_data(context: Context, federate: Federate) -> Iterator[Violation]:
    """Check the partition and the proxy set, loading only the splits that they need."""
    from ripieno.trainers.data.class_labels import read_classes, read_labels

    train = None if federate.has_real_sites else _load_split(context, Split.TRAIN)
    if train is not None and (_count_samples(train) or not federate.own_training):
        samples = _count_samples(train)
        minimum = federate.partition.min_samples
        if samples < (needed := federate.population * minimum) and federate.partition.natural is None:
            why = (
                f"is {federate.population} and each client needs at least {minimum} training samples ({needed:,} in "
                f"total), but there are only {samples:,}. Use at most {samples // minimum:,} clients, or lower the "
                "partition's `minimum` option."
            )
            yield reject(("federate", "clients"), why, ("federate", "partition"), ("task",))
        if federate.partition.needs_labels:
            read = partial(read_classes, train, federate.partition.options.by, context.task._read_class)
            yield from _check_labels(("federate", "partition"), read, "iid", needed=True)
        if federate.partition.natural is not None:
            yield from check_clients(context, federate)
    validation = _load_split(context, Split.VALIDATION) if federate.aggregation.rule.uses_proxy else None
    if validation is not None:
        yield from _check_labels(("federate", "aggregation"), partial(read_labels, validation), "fedavg", needed=False)


def _warn_of_missing_classes(context: Context, federate: Federate) -> None:
    proxy, missing = federate.proxy, list[int]()
    with suppress(Exception, SystemExit):  # errors of the user's dataset are reported elsewhere
        missing += context.draw_proxy(
            Split.VALIDATION, proxy.samples, proxy.balanced, not federate.has_real_sites
        ).missing
    if missing:
        Warn.WEAKER.log(
            "warning: federate.proxy has no sample of these classes: %s%s. %s Give the validation split samples of "
            "every class, and set federate.proxy.samples to several times the number of classes. For regression, make "
            "the targets floating-point.",
            ", ".join(map(str, missing[:20])),
            f" and {len(missing) - 20:,} more" if missing[20:] else "",
            "The model may forget them." if proxy.balanced else "By default, built-in rules then use FedAvg.",
        )


def _check_personal(context: Context, federate: Federate) -> Iterator[Violation]:
    """Check that each pattern matches a trainable parameter or a buffer, and that they are not too wide."""
    from ripieno.trainers.errors import describe_unmatched_pattern
    from ripieno.trainers.weights.personalized_parameters import find_personal_buffers, find_personal_spans

    if not federate.personal:
        return
    try:
        layout = context.model(federate.build_arguments).layout
    except Exception, SystemExit:  # errors of the user's model are reported elsewhere
        return
    keys: Keys = ("federate", "personal")
    for pattern in federate.personal:
        if not (find_personal_spans(layout, [pattern]) or find_personal_buffers(layout, [pattern])):
            why = describe_unmatched_pattern(pattern, [*(piece.name for piece in layout.pieces), *layout.buffers])
            yield Violation((keys, ("federate", "model"), ("task",)), f"federate.personal: {why}.")
    matches_all = layout.pieces and len(find_personal_spans(layout, federate.personal)) == len(layout.pieces)
    if matches_all and federate.personal != ["*"]:
        why = "matches all parameters, so the clients would share nothing. Use narrower patterns"
        yield reject(keys, f"{why}, or ['*'] for the local-only baseline.")


def check_budgets(spec: Spec, federate: Federate, samples: int) -> Iterator[Violation]:
    """Check the privacy budgets. `samples` is the mean number per client, or 0 if unknown.

    A client with fewer samples than the mean may exhaust its budget and leave before the last round.
    """
    if federate.privacy is not None:
        sums = (federate.part, federate.rounds)
        keys, before = ("federate", "privacy"), list_events(load_prior_record(spec).clients)
        text = f"{federate.rounds} rounds" + (" plus earlier runs" if before else "")
        yield from _check_budget(keys, federate.privacy, sums, text, before)
    if federate.local.privacy is not None:
        before = list_events(load_prior_record(spec).samples)
        text = f"{federate.rounds} rounds of a client with {samples:,} samples"
        text += " plus earlier runs" if before else ""
        sums = federate.steps(samples) if samples else (1.0, 0)
        yield from _check_budget(("federate", "local", "privacy"), federate.local.privacy, sums, text, before)


def _check_budget(
    keys: Keys,
    privacy: GaussianMechanism,
    sums: tuple[float, int],
    description: str,
    before: tuple[PrivacyEvent, ...] = (),
) -> Iterator[Violation]:
    """Check one privacy budget, including the privacy loss `before` of earlier runs on the same data."""
    from ripieno.trainers.errors import AccountantMissing
    from ripieno.trainers.training.privacy_accounting import compute_epsilon, find_noise_multiplier

    noise = privacy.noise_multiplier
    try:
        if (epsilon := compute_epsilon(*sums, noise, privacy.delta, before)) <= (budget := privacy.epsilon or inf):
            return
        if (spent := compute_epsilon(1.0, 0, noise, privacy.delta, before)) >= budget:
            named = isinstance(privacy, SamplePrivacy) and privacy.before
            subject = (
                f"the steps in {format_keys(keys)}.before"
                if named
                else "the runs that produced the model in federate.start"
            )
            fix = (
                "Raise epsilon, or use other samples."
                if named
                else "Raise the epsilon budget, or set federate.start to another model."
            )
            why = f"is {budget:g}, but {subject} already spent {spent:.3g} of this privacy budget. {fix}"
            yield reject((*keys, "epsilon"), why, (*keys, "before") if named else ("federate", "start"))
            return
        required = find_noise_multiplier(*sums, budget, privacy.delta, before)
    except AccountantMissing as error:
        yield reject(keys, f"needs a privacy accountant: {error}.")
        return
    why = f"is {budget:g}, but {description} would spend an epsilon of {epsilon:.3g} with noise_multiplier {noise:g}."
    yield reject(
        (*keys, "epsilon"), f"{why} Use noise_multiplier: {required:g}, or fewer rounds.", (*keys, "noise_multiplier")
    )


def _check_dp_sgd_model(context: Context, federate: Federate) -> Iterator[Violation]:
    """Reject what DP-SGD cannot support: a custom sample order, and batch normalization."""
    from torch.nn.modules.batchnorm import _BatchNorm

    from ripieno.trainers.tasks.sample_order import overrides_order

    if federate.local.privacy is None:
        return
    if overrides_order(context.task):
        why = (
            "needs Poisson sampling for its privacy guarantee, so it cannot use the sample order of "
            f"{type(context.task).__name__}.order(). "
        )
        yield reject(("federate", "local", "privacy"), f"{why}Remove order(), or remove privacy.", ("task",))
    try:
        modules = dict(context.model(federate.build_arguments).module.named_modules())
    except Exception, SystemExit:  # errors of the user's model are reported elsewhere
        return
    if found := [name for name, module in modules.items() if isinstance(module, _BatchNorm)]:
        why = f"needs per-sample gradients, but the BatchNorm layer {found[0]!r} mixes the samples of a "
        why += "batch. Replace it with GroupNorm, or remove federate.local.privacy."
        yield reject(("federate", "local", "privacy"), why, ("federate", "model"), ("task",))


def _load_split(context: Context, split: Split) -> Dataset[Any] | None:
    """Return a split's dataset, or None if it is invalid (reported elsewhere)."""
    try:
        dataset = context.whole_dataset(split)
        len(dataset)  # type: ignore[arg-type]  # torch's Dataset does not declare __len__
    except Exception, SystemExit:
        return None
    return dataset


def _count_samples(dataset: Dataset[Any]) -> int:
    return len(dataset)  # type: ignore[arg-type]  # torch's Dataset does not declare __len__


def _count_samples_per_client(context: Context | None, federate: Federate) -> int:
    """Return the mean number of samples per simulated client; 0 for sites, or if unknown."""

    train = None if context is None or federate.has_real_sites else _load_split(context, Split.TRAIN)
    return 0 if train is None else federate.count_client_samples(_count_samples(train))


def _check_labels(keys: Keys, read: Callable[[], object], fix: str, *, needed: bool) -> Iterator[Violation]:
    """Check that the labels can be read. Missing labels are an error only if `needed`."""
    from ripieno.trainers.dry_run import describe_user_error
    from ripieno.trainers.errors import LabelsMissing

    try:
        read()
    except LabelsMissing as error:
        if needed:
            yield reject(keys, f"needs class labels, but {error.problem}. Use {fix}.", ("task",))
    except Exception as error:  # the user's dataset may raise anything
        why = (
            f"needs every sample's label, but reading them raises {describe_user_error(error)}. "
            f"Fix the dataset, or use {fix}."
        )
        yield reject(keys, why, ("task",))


def plan_dry_run(spec: Spec) -> StageDryRun:
    """Plan the dry run of `federate`. Real sites try their own training data in their first work item."""
    from ripieno.trainers.dry_run import DryRunPlan

    assert spec.federate is not None
    federate = spec.federate
    stepping: dict[str, tuple[Optimizer, Keys]] = {}
    if not federate.own_training:
        stepping["optimizer"] = (federate.local.optimizer, ("federate", "local", "optimizer"))
    if federate.server_optimizer is not None:
        stepping["server_optimizer"] = (federate.server_optimizer, ("federate", "server_optimizer"))
    plan = DryRunPlan(
        model=federate.build_arguments,
        trained_splits=(
            *(() if federate.has_real_sites or federate.own_training else (Split.TRAIN,)),
            *((Split.VALIDATION,) if federate.aggregation.rule.uses_proxy else ()),
        ),
        batch_size=min(federate.local.micro_batch_size or federate.local.batch_size, federate.local.batch_size),
        optimizers={name: optimizer.settings for name, (optimizer, _) in stepping.items()},
        together=federate.group_size > 1,
        federated=True,
        balances=bool(federate.local.rebatch),
        rebatch="federate.local.rebatch" if federate.local.rebatch else "",
    )
    metrics = ((("federate", "keep_best"), federate.keep_best),) if federate.keep_best else ()
    return StageDryRun(
        plan, {name: keys for name, (_, keys) in stepping.items()}, metrics, advise=partial(advise_on_together, spec)
    )
