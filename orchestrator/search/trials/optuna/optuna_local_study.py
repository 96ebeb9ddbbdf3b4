"""The study in which one trial of an Optuna objective samples, built from the parameter `study` of its work item."""

from __future__ import annotations

import copy
import json
from collections.abc import Mapping
from typing import Any

import optuna
from optuna.distributions import json_to_distribution
from optuna.pruners import BasePruner, MedianPruner, NopPruner
from optuna.samplers import BaseSampler
from optuna.trial import FrozenTrial, TrialState

from ripieno._shared.private_names import get_private, set_private
from ripieno.orchestrator.search.methods.optuna_adapter import HistoryStorage, silence_optuna
from ripieno.orchestrator.search.methods.samplers import RUNNING_FOR_GP
from ripieno.orchestrator.search.trials.objective_pickling import dump_text, load_text
from ripieno.orchestrator.search.trials.optuna.optuna_user_study import StudyObjective, apply_record

MAX_SAMPLER_CHARS = 1 << 20
"""Size of a pickled sampler above which the next trial gets a newly seeded one instead."""


class LocalStudy:
    """A real `optuna.Study` with the search's history and one running trial.

    Args:
        described: See `OptunaStudy.describe`.
        given: The parts of the user's study, if the search has one.

    Attributes:
        history: The other trials.
        has_pruner: Optuna's pruner decides, instead of the search.
    """

    def __init__(self, described: Mapping[str, Any], number: int, given: StudyObjective | None) -> None:
        self._sequence: Mapping[str, Any] = described["sequence"]
        earlier = copy.deepcopy(given.earlier) if given else []
        for index, trial in enumerate(earlier):
            set_private(trial, "_trial_id", index + 1)
        self.history = [*earlier, *_build_history(described, len(earlier))]
        pruner = self._make_pruner(given)
        self.has_pruner = pruner is not None
        storage = HistoryStorage(self.history)
        with silence_optuna():
            self.study = optuna.create_study(
                storage=storage,
                sampler=self._make_sampler(described, given),
                pruner=pruner or NopPruner(),
                study_name=given.name if given else "ripieno",
                directions=described["directions"],
            )
        for key, text in self._sequence["system_attrs"].items():
            storage.set_study_system_attr(get_private(self.study, "_study_id"), key, json.loads(text))
        for key, value in given.attributes.items() if given else ():
            self.study.set_user_attr(key, value)
        self.trial_id = storage.create_new_trial(get_private(self.study, "_study_id"))
        storage.get_trial(self.trial_id).number = len(earlier) + number
        if (earlier or not self._sequence["is_unbroken"]) and isinstance(
            self.study.sampler, optuna.samplers.QMCSampler
        ):
            # Its own counter is in the study, of which concurrent trials have equal copies.
            vars(self.study.sampler)["_find_sample_id"] = lambda *_: max(0, len(earlier) + number - 1)

    def describe_changes(self) -> dict[str, dict[str, str]]:
        """Return the fields of `TrialDetails` with what the sampler has learned from the ended trial."""
        known = self._sequence["system_attrs"]
        attributes = get_private(self.study, "_storage").get_study_system_attrs(get_private(self.study, "_study_id"))
        texts = {key: json.dumps(value) for key, value in attributes.items()}
        changes = {"study_attrs": {key: text for key, text in texts.items() if known.get(key) != text}}
        if self._sequence["is_sequential"]:
            vars(self.study.sampler).pop("_find_sample_id", None)
            if len(state := dump_text(self.study.sampler)) <= MAX_SAMPLER_CHARS:
                changes["optuna"] = {"sampler": state}
        return changes

    def _make_sampler(self, described: Mapping[str, Any], given: StudyObjective | None) -> BaseSampler:
        if state := self._sequence["sampler"]:
            return load_text(state)  # type: ignore[no-any-return]
        if given is None:
            return _make_named_sampler(described["sampler"], described["seed"])
        sampler: BaseSampler = load_text(dump_text(given.sampler))
        if not self._sequence["is_unbroken"]:
            sampler.reseed_rng()
        return sampler

    def _make_pruner(self, given: StudyObjective | None) -> BasePruner | None:
        if given:
            return copy.deepcopy(given.pruner)
        options = self._sequence["median_pruner"]
        return MedianPruner(**options) if options else None


def _make_named_sampler(options: Mapping[str, Any], seed: int) -> BaseSampler:
    match options["name"]:
        case "tpe":
            candidates = {"n_ei_candidates": options["candidates"]} if "candidates" in options else {}
            return optuna.samplers.TPESampler(seed=seed, n_startup_trials=options["startup"], **candidates)
        case "gp":
            return optuna.samplers.GPSampler(seed=seed, n_startup_trials=options["startup"])
        case "nsga2":
            return optuna.samplers.NSGAIISampler(population_size=options["population"], seed=seed)
        case "cma_es":
            return optuna.samplers.CmaEsSampler(popsize=options["population"], seed=seed)
        case "sobol":
            return optuna.samplers.QMCSampler(seed=seed)
    return optuna.samplers.RandomSampler(seed)


def _build_history(described: Mapping[str, Any], first: int) -> list[FrozenTrial]:
    distributions = [json_to_distribution(text) for text in described["distributions"]]
    running = [number for number, state, *_ in described["trials"] if state == "RUNNING"]
    hidden = set(running[:-RUNNING_FOR_GP] if described["sampler"]["name"] == "gp" else ())
    history = []
    for number, state, values, step, params, *stored in described["trials"]:
        if number in hidden:
            continue
        trial = FrozenTrial(
            number=first + number,
            trial_id=first + number + 1,
            state=TrialState[state],
            value=None,
            values=values or None,
            datetime_start=None,
            datetime_complete=None,
            params={name: value for name, (value, _) in params.items()},
            distributions={name: distributions[index] for name, (_, index) in params.items()},
            user_attrs={},
            system_attrs={},
            intermediate_values={int(step): values[0]} if state == "PRUNED" and values else {},
        )
        if stored:
            record, attributes = stored
            apply_record(trial, json.loads(record or "{}"))
            trial.user_attrs = {key: json.loads(text) for key, text in attributes.items()}
        history.append(trial)
    return history
