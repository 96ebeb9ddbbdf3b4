"""The one spec that a site's owner accepts, from which the site builds its own work items."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from math import isclose
from typing import Any, TypeAlias

import msgspec

from ripieno.orchestrator.engine.core.messages import PREPARE, RETRY, WORKER, Json, Work
from ripieno.orchestrator.engine.core.quorum_config_requirements import MIN_SITES, Need
from ripieno.orchestrator.federate.own_training_checks import choose_task_defaults
from ripieno.orchestrator.federate.sites.allowed_requests import EVALUATION, SECURE_UPDATE, TRAININGS, UPDATE
from ripieno.orchestrator.federate.sites.site_config import SiteConfig
from ripieno.orchestrator.federate.sites.site_errors import CannotJoin, Refusal
from ripieno.orchestrator.federate.strategy.client_evaluation import build_evaluation_params
from ripieno.orchestrator.federate.strategy.secure_aggregation import KINDS as SECURE_KINDS
from ripieno.orchestrator.federate.strategy.secure_aggregation import compute_threshold
from ripieno.orchestrator.federate.strategy.settings_and_metrics import build_local_params
from ripieno.orchestrator.federate.verb_definition import build_preparation, build_settings
from ripieno.orchestrator.runtime.verb.task_training_settings import choose_training_settings
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.fallback_values import apply_fallback
from ripieno.orchestrator.spec.federate_section import Local
from ripieno.orchestrator.spec.yaml_loading import Source, read_file
from ripieno.trainers import Context
from ripieno.trainers.operations.federate.secure_aggregation import SecureParams

CheckSpec: TypeAlias = Callable[[Source, Sequence[str]], Spec]
"""Validates a spec with overrides, without its task or data. Raises SpecInvalid."""

SERVERS_OWN = frozenset({RETRY, "privacy.taken", "privacy.before", "labels", "interface"})
"""The server's counters and data description. They are neither compared with the spec nor applied."""

SPEC_KEYS = {
    **{name: f"federate.local.{name}" for name in Local.model_fields},
    **{name: f"federate.{name}" for name in ("model", "compression", "own_training")},
    "scheduled": "federate.local.learning_rate_schedule",
    "control": "federate.aggregation",
    "rule": "federate.aggregation",
    "progress": "federate.rounds",
    "clients": "federate.workers",
    "splits.seed": "data_seed",
    "split": "federate.evaluate_clients.split",
    "hooks.batch_size": "federate.local.batch_size or micro_batch_size",
}
"""The spec keys from which settings with another name are derived."""


def load_accepted_spec(site: SiteConfig, name: str, check_spec: CheckSpec) -> Spec | None:
    """Read the owner's spec, if there is one, for the site with this name. Raises SpecInvalid, CannotJoin."""
    if site.spec is None:
        return None
    source = read_file(site.spec)
    address = [f"serve.address={json.dumps(site.address)}"] if source.data.get("serve") else []
    spec = check_spec(source, address)
    subject = f"--spec {site.spec}"
    if spec.federate is None or spec.served is None:
        raise CannotJoin(f"{subject}: it does not set `federate: {{clients: sites}}`. Give a copy of the server's spec")
    if name not in spec.served.sites:
        raise CannotJoin(f"{subject}: serve.sites does not list this site, {name}. Ask the server's operator to add it")
    if site.task not in ("", spec.task):
        raise CannotJoin(f"{subject}: it trains {spec.task}, but --task is {site.task}. Remove --task")
    if spec.federate.local.privacy and Need.GRADIENTS in spec.federate.quorum.needs:
        raise CannotJoin(
            f"{subject}: federate.quorum is {spec.federate.quorum.name}, which needs the losses that a site withholds "
            "under federate.local.privacy. Agree on another quorum, such as full"
        )
    return spec


def accept_task_settings(spec: Spec, sent: bytes) -> TaskSettings:
    """Return the spec's task settings. Raises Refusal if those that the server sent differ."""
    asked = TaskSettings.from_engine(sent)
    own = TaskSettings(spec.task, spec.seed, spec.threads, deterministic=spec.deterministic, compute=spec.compute)
    own = TaskSettings.from_engine(own.encode_for_sites())
    _require_equal(list_task_settings(asked), list_task_settings(own))
    return own


class AcceptedWork:
    """The work items that an accepted spec gives one site.

    Attributes:
        sends_partial_updates: The spec's quorum lets the server cut a round's training short.
        is_private: The spec trains with DP-SGD.
    """

    def __init__(self, spec: Spec, name: str, context: Context) -> None:
        for default in [*choose_task_defaults(spec, context)]:
            spec = apply_fallback(spec, default)
        for chosen in [*choose_training_settings(spec, context)]:
            if not chosen.fallback:
                raise Refusal(chosen.message.rstrip("."))
            spec = apply_fallback(spec, chosen)
        assert spec.federate is not None
        if spec.federate.own_training and spec.federate.local.privacy:
            raise Refusal("federate.local.privacy does not apply to the site's task, which has a method fit_client")
        self._name = name
        self._settings = build_settings(spec)
        self._preparation = build_preparation(spec)[WORKER]
        self._is_secure = spec.federate.secure_aggregation
        self.sends_partial_updates = Need.PARTS in spec.federate.quorum.needs
        self.is_private = self._settings.noisy

    def rebuild(self, work: Work) -> Work:
        """Return the work item with the spec's own parameters. Raises Refusal if the server asked for others."""
        if work.kind == UPDATE and self._is_secure:
            raise Refusal(
                "federate.secure_aggregation is on in the site's spec, but the server asks for a plain update"
            )
        if work.kind in SECURE_KINDS and not self._is_secure:
            raise Refusal("federate.secure_aggregation is off in the site's spec, but on at the server")
        params: dict[str, Json] = {"model": self._settings.model}
        if work.kind == PREPARE:
            params |= self._preparation
        if work.kind == EVALUATION:
            params |= self._build_evaluation(work)
        if work.kind in TRAININGS:
            params |= self._build_training(work)
        if work.kind in SECURE_KINDS:
            params |= self._build_secure_stage(work)
        _require_equal(work.params, params)
        return work._replace(params=params)

    def _build_evaluation(self, work: Work) -> Mapping[str, Json]:
        if self._settings.client_evaluation is None:
            raise Refusal("federate.evaluate_clients is off in the site's spec, but the server asks for an evaluation")
        return build_evaluation_params(self._settings, self._name, self._check_round(work, first=0))

    def _build_training(self, work: Work) -> Mapping[str, Json]:
        params = build_local_params(self._settings, self._name, self._check_round(work, first=1) - 1)
        return {**params, "turn": work.id} if self._settings.own_training and "turn" in work.params else params

    def _check_round(self, work: Work, first: int) -> int:
        number = get_round(work)
        if type(number) is not int or not first <= number <= self._settings.rounds.rounds:
            raise Refusal(
                "the round is not within federate.rounds of the site's spec", f"The server asks for {number!r}"
            )
        return number

    def _build_secure_stage(self, work: Work) -> Mapping[str, Json]:
        request = msgspec.convert(work.params, SecureParams)
        groups = {} if work.kind == "secure_keys" else {"sites": request.sites}
        if work.kind in (SECURE_UPDATE, "secure_opening"):
            groups["there"] = request.there
        for names in groups.values():
            listed = set(names).intersection(self._settings.sites)
            if len(listed) < max(len(names), MIN_SITES):
                raise Refusal(f"a secure sum needs at least {MIN_SITES} different sites, all from serve.sites")
        threshold = compute_threshold(len(request.sites))
        return {"client": self._name, "sites": [], "threshold": threshold, **groups}


def get_round(work: Work) -> Json:
    """Return the round that the server asks to train or evaluate."""
    return work.params.get("step" if work.kind == EVALUATION else "round", work.round)


def list_task_settings(training: TaskSettings) -> dict[str, Any]:
    """Return the settings of a whole run that a site receives."""
    settings: dict[str, Any] = json.loads(training.encode_for_sites())["settings"]
    settings |= settings.pop("compute")
    return settings


def flatten_settings(settings: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each value as JSON data, under its dotted name."""
    for name, value in settings.items():
        if isinstance(value, Mapping):
            yield from flatten_settings(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", msgspec.json.decode(msgspec.json.encode(value))


def _require_equal(asked: Mapping[str, Any], accepted: Mapping[str, Any]) -> None:
    theirs = dict(flatten_settings(asked))
    ours = dict(flatten_settings(accepted))
    names = sorted((theirs.keys() | ours.keys()) - SERVERS_OWN)
    different = [name for name in names if not _is_same(theirs.get(name, ...), ours.get(name, ...))]
    if not different:
        return
    keys = ", ".join(dict.fromkeys(map(_name_spec_key, different)))
    values = "; ".join(f"{name} is {theirs.get(name)!r} there and {ours.get(name)!r} here" for name in different)
    raise Refusal(f"the run differs from the site's spec in {keys}", f"Agree on one spec with the server: {values}")


def _is_same(first: Any, second: Any) -> bool:
    if isinstance(first, float) and isinstance(second, float):
        return isclose(first, second, rel_tol=1e-12)  # two machines may round a decayed learning rate differently
    return bool(first == second)


def _name_spec_key(name: str) -> str:
    first, dot, rest = name.partition(".")
    return SPEC_KEYS.get(name) or SPEC_KEYS.get(first, first) + dot + rest.removeprefix("schedule.")
