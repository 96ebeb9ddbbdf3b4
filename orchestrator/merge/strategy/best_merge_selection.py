"""The `merge` strategy: build and evaluate all candidates in parallel, and select the best on validation data."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from itertools import islice
from math import isnan
from typing import Any

from msgspec import Struct, field

from ripieno.orchestrator.engine.core.engine_interfaces import Strategy
from ripieno.orchestrator.engine.core.messages import (
    NONE,
    OPTIONAL,
    Counts,
    Model,
    Place,
    Ref,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.engine.spaces.merge_search_space import build_option_space
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.merge.strategy.candidate_model import (
    ENSEMBLING_METHODS,
    MergeEntry,
    build_merge_request,
    make_baseline,
    make_candidate,
)
from ripieno.orchestrator.merge.strategy.greedy_soup import GreedySoup
from ripieno.orchestrator.merge.strategy.merge_hyperparameter_search import OptionSearch
from ripieno.orchestrator.merge.strategy.merge_settings import MergeSettings
from ripieno.orchestrator.merge.strategy.model_similarity_diagnostics import AFTER, BEFORE, COSINES, MergeDiagnostics
from ripieno.orchestrator.merge.strategy.source_models import Sources
from ripieno.orchestrator.runtime.strategy.model_evaluation import EVALUATIONS, Evaluation


class Phase(StrEnum):
    SOURCES = "sources"  # load or train the sources
    CANDIDATES = "candidates"  # build candidates, and evaluate them and the sources
    TEST = "test"  # compare the chosen candidate with the best source and equal weights on test data
    DONE = "done"


class State(
    Struct,
    rename={
        "in_flight": "out",
        "pending": "todo",
        "num_candidates": "wanted",
        "num_evaluated": "judged",
        "num_predicted": "predicted",
        "diagnostics": "looks",
    },
):
    """The state of `MergeStrategy`.

    Attributes:
        candidates: In request order, including a greedy soup's speculative ones.
        in_flight: Work id -> its target: "base", "source.N" or "candidate.N".
        pending: Entries with work to request.
        num_candidates: Number of non-speculative candidates.
        num_evaluated: Number of evaluated sources and non-speculative candidates.
    """

    phase: Phase = Phase.SOURCES
    next_id: int = 0
    round: int = 0  # round of the newest quorum work
    sources: Sources = field(default_factory=Sources)
    candidates: list[MergeEntry] = []
    soup: GreedySoup | None = None
    in_flight: dict[int, str] = {}
    pending: list[str] = []
    num_candidates: int = 0
    num_evaluated: int = 0
    num_predicted: int = 0  # sources whose predictions have arrived
    diagnostics: MergeDiagnostics = field(default_factory=MergeDiagnostics)
    chosen: int = -1  # the best candidate so far
    best_source: int = -1
    equal_weights: int = -1  # index in `candidates`, from the test phase on
    equal_weights_failure: str = ""  # the reason why they are not reported


class MergeStrategy(Strategy):
    """The `merge` strategy: evaluates all sources and candidates in parallel on validation data and picks the best.

    Each merge and each parent's training is its own round, and evaluations are ASIDE, so no work waits for unrelated
    work. Idle workers evaluate the greedy soup one step ahead, in units of one merge or 1,000 samples, so that wasted
    work never needs to be canceled.

    Invariant: the choice depends only on the metrics, not on arrival order; ties go to the method listed first. Models
    fitted to validation data are scored out of fold.
    """

    def __init__(self, settings: MergeSettings) -> None:
        self.settings = settings
        self.state = State()
        recipes = [choice.recipe for choice in settings.methods]
        self._soup_place = recipes.index("greedy_soup") if "greedy_soup" in recipes else None
        self._best_source_places = [index for index, recipe in enumerate(recipes) if recipe == "best_source"]
        spaces = enumerate(build_option_space(choice.options)[0] for choice in settings.methods)
        self._searches = {
            index: OptionSearch(
                space, settings.trials, settings.seed, successive_halving=settings.methods[index].recipe != "ensemble"
            )
            for index, space in spaces
            if space.parameters
        }

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state, slots = self.state, sum(idle.free.values())
        items = [self._make_work(*need) for need in state.sources.take_requests(self.settings, slots)]
        while state.pending and len(items) < slots:
            items.extend(self._request_entry_work(state.pending.pop(0)))
        while state.diagnostics.pending and len(items) < slots:
            items.append(self._make_work(*state.diagnostics.pending.pop(0)))
        if state.phase is Phase.CANDIDATES:
            items.extend(islice(self._request_speculative_work(), max(0, slots - len(items))))
        return items

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        rows: list[Row] = []
        for completed in results:
            name = self.state.in_flight.pop(completed.work.id)
            handle = self._handle_optional_result if self._is_optional(name) else self._handle_result
            rows.extend(handle(name, completed))
        return rows

    def _handle_result(self, name: str, completed: WorkResult) -> Iterable[Row]:
        if completed.work.kind in EVALUATIONS:
            return self._handle_evaluation(name, completed)
        if name in (COSINES, BEFORE, AFTER):
            self.state.diagnostics.record_result(name, completed)
            return self._report_test()
        if (failure := completed.result.failure) is not None:
            reason = f"{completed.work.kind} for {name} failed permanently: {failure.cause}: {failure.message}"
            raise RunFailed(reason, traceback=failure.traceback)
        if completed.work.kind in ("init", "trial"):
            return self._handle_source(name, completed)
        if completed.work.kind == "predict":
            self._handle_predictions(name, completed)
            return ()
        entry = self._get_entry(name)
        entry.record_merge(completed)
        if entry.is_baseline:
            self._release_models()
        if not entry.speculative:
            self.state.pending.append(name)
        return ()

    def _is_optional(self, name: str) -> bool:
        """Return True for the equal weights if they are only compared with the result."""
        return name == f"candidate.{self.state.equal_weights}" and self.state.equal_weights != self.state.chosen

    def _handle_optional_result(self, name: str, completed: WorkResult) -> Iterable[Row]:
        """Handle a result for the equal weights, and give them up if it is a failure."""
        state = self.state
        if state.equal_weights_failure:
            return ()
        if (failure := completed.result.failure) is None:
            return self._handle_result(name, completed)
        state.equal_weights_failure = f"{completed.work.kind} failed: {failure.cause}: {failure.message}"
        state.pending = [other for other in state.pending if other != name]
        self._get_entry(name).evaluation = None
        self._release_models()
        return self._report_test()

    @property
    def finished(self) -> bool:
        return self.state.phase is Phase.DONE

    @property
    def model(self) -> Model | None:
        chosen = self.chosen
        return None if chosen is None else Model(chosen.weights, chosen.arguments)

    @property
    def final_metrics(self) -> Mapping[str, float] | None:
        chosen = self.chosen
        return None if chosen is None or self.state.phase not in (Phase.TEST, Phase.DONE) else chosen.split_metrics

    @property
    def sources(self) -> Sequence[MergeEntry]:
        return self.state.sources.entries

    @property
    def candidates(self) -> Sequence[MergeEntry]:
        """The non-speculative candidates, in the order in which their methods were listed."""
        entries = (entry for entry in self.state.candidates if not entry.speculative and not entry.is_baseline)
        return sorted(entries, key=lambda entry: entry.place)

    @property
    def chosen(self) -> MergeEntry | None:
        return self.state.candidates[self.state.chosen] if self.state.chosen >= 0 else None

    @property
    def best_source(self) -> MergeEntry | None:
        return self.sources[self.state.best_source] if self.state.best_source >= 0 else None

    @property
    def equal_weights(self) -> MergeEntry | None:
        """The sources with equal weights: a candidate or a baseline. None before the test phase, or for one source."""
        if self.state.equal_weights_failure:
            return None
        return self.state.candidates[self.state.equal_weights] if self.state.equal_weights >= 0 else None

    @property
    def alternatives(self) -> Mapping[str, MergeEntry]:
        """The plain alternatives to the chosen candidate, by the prefix of their metrics."""
        named = {"best_source": self.best_source, "equal_weights": self.equal_weights}
        return {name: entry for name, entry in named.items() if entry is not None}

    @property
    def is_better(self) -> bool:
        """True if the chosen merge scores higher than the best source."""
        chosen, source = self.chosen, self.best_source
        return chosen is not None and source is not None and self._score(chosen) > self._score(source)

    @property
    def diagnostic_outputs(self) -> Mapping[str, Ref]:
        """The outputs of `MergeDiagnostics`; empty before the test phase."""
        return self.state.diagnostics.outputs

    def list_live_refs(self) -> Iterable[Ref]:
        state = self.state
        refs = {*state.diagnostics.list_live_refs(), *state.sources.list_live_refs(self.settings)}
        for entry in (*self.sources, *state.candidates):
            if not self._is_stale(entry):
                refs.update((entry.weights, entry.converted, entry.predictions))
                refs.update(entry.evaluation.refs() if entry.evaluation is not None else ())
        return refs - {NONE}

    # -- candidates -------------------------------------------------------------------------------------------------

    def _handle_source(self, name: str, completed: WorkResult) -> Iterable[Row]:
        state = self.state
        state.sources.record_result(self.settings, name, completed)
        if state.sources.ready:
            state.phase, all_sources = Phase.CANDIDATES, list(range(len(self.sources)))
            indices = range(len(self.settings.methods))
            later = {self._soup_place, *self._best_source_places, *self._searches}
            fixed = [index for index in indices if index not in later]
            state.candidates = [make_candidate(self.settings, self.sources, index, all_sources) for index in fixed]
            state.num_candidates = len(fixed)
            state.pending = [*map("candidate.{}".format, range(len(fixed))), *map("source.{}".format, all_sources)]
            for method in self._searches:
                self._search(method)
        if completed.work.kind != "trial":
            return ()
        loss = (
            {"train_loss": completed.result.metrics["train_loss"]} if "train_loss" in completed.result.metrics else {}
        )
        return [self._make_row(loss)]

    def _search(self, index: int) -> None:
        """Start all candidates of a searched method that can start now."""
        search = self._searches[index]
        while True:
            if (options := search.next(self._list_method_candidates(index), self.settings.score)) is None:
                return
            self._add_candidate(index, list(range(len(self.sources))), options)

    def _add_candidate(self, index: int, members: list[int], searched: Mapping[str, Any] | None = None) -> None:
        state = self.state
        state.pending.append(f"candidate.{len(state.candidates)}")
        state.candidates.append(make_candidate(self.settings, self.sources, index, members, searched))
        state.num_candidates += 1

    def _list_method_candidates(self, index: int) -> Sequence[MergeEntry]:
        """Return a method's candidates in order of creation."""
        return [entry for entry in self.state.candidates if entry.place == index]

    def _request_entry_work(self, name: str) -> Iterable[Work]:
        """Return an entry's next work: its merge, the predictions that the merge needs, or its evaluation."""
        entry = self._get_entry(name)
        if self.state.phase is Phase.TEST and (entry.is_evaluated or not entry.is_baseline):
            return self._request_evaluation(name, entry, "test", all_at_once=True)
        if entry.weights:
            return self._request_evaluation(name, entry, "validation", all_at_once=True)
        if entry.requested:
            return ()
        if entry.recipe in ENSEMBLING_METHODS and not all(source.predictions for source in self.sources):
            return self._request_predictions()
        if entry.recipe == "distill":
            if self.best_source is None:  # it is the student
                return ()
            entry.arguments = dict(self.best_source.arguments)
        entry.requested = True
        return [self._request_merge(name, entry)]

    def _request_speculative_work(self) -> Iterator[Work]:
        """Yield, for each soup that may be needed next, its merge or one part of its evaluation."""
        for number, entry in enumerate(self.state.candidates):
            if not entry.speculative or self._is_stale(entry) or entry.is_evaluated:
                continue
            if not entry.requested:
                entry.requested = True
                yield self._request_merge(f"candidate.{number}", entry)
            elif entry.weights:
                yield from self._request_evaluation(f"candidate.{number}", entry, "validation", all_at_once=False)

    def _is_stale(self, entry: MergeEntry) -> bool:
        """Return True for a speculative candidate that can no longer be needed."""
        soup = self.state.soup
        return entry.speculative and (soup is None or entry.members not in soup.list_speculations())

    def _handle_predictions(self, name: str, completed: WorkResult) -> None:
        """Record a source's predictions. After the last source, queue the ensembles."""
        state = self.state
        self._get_entry(name).predictions = completed.result.outputs["predictions"]
        state.num_predicted += 1
        if state.num_predicted == len(self.sources):
            self._queue_candidates(ENSEMBLING_METHODS)

    def _queue_candidates(self, recipes: Collection[str]) -> None:
        numbers = (number for number, entry in enumerate(self.state.candidates) if entry.recipe in recipes)
        self.state.pending.extend(map("candidate.{}".format, numbers))

    def _request_predictions(self) -> Iterable[Work]:
        span = {"split": "validation", "start": 0, "count": self.state.sources.samples["validation"]}
        for number, source in enumerate(self.sources):
            if not source.predicting:
                source.predicting = True
                params = {**span, "model": source.arguments}
                yield self._make_work(f"source.{number}", "predict", {"weights": source.weights}, params)

    def _request_merge(self, name: str, entry: MergeEntry) -> Work:
        base, best = self.state.sources.base, self.state.best_source
        return self._make_work(name, *build_merge_request(self.settings, entry, self.sources, base, best))

    def _grow_soup(self) -> None:
        """Advance the greedy soup through the evaluated candidates, and create the next one."""
        state = self.state
        if self._soup_place is None:
            return
        if state.soup is None:
            averaged = (number for number in range(len(self.sources)) if number not in self.settings.unaveraged)
            state.soup = GreedySoup.begin({number: self._score(self.sources[number]) for number in averaged})
            for source in dict.fromkeys((state.best_source, state.soup.members[0])):  # the best may not be averaged
                number = self._find_or_add_soup([source])
                state.candidates[number].copy_results_from(self.sources[source])
                state.num_evaluated += 1
                self._compare(number)
        while (members := state.soup.next) is not None:
            number = self._find_or_add_soup(members)
            entry = state.candidates[number]
            if not entry.is_evaluated:
                for guess in state.soup.list_speculations():
                    self._find_or_add_soup(guess, speculative=True)
                return
            newest = self.sources[members[-1]].label
            if state.soup.record_score(self._score(entry)):
                entry.note = f"{newest} improves the soup"
            else:
                entry.note = f"{newest} does not improve the averaged model (the soup), so it is left out"
            self._compare(number)

    def _find_or_add_soup(self, members: Sequence[int], *, speculative: bool = False) -> int:
        """Return the index of the soup with these members, creating it or making it non-speculative as needed."""
        state, name = self.state, "candidate.{}".format
        for number, entry in enumerate(state.candidates):
            if entry.recipe == "greedy_soup" and entry.members == list(members):
                if entry.speculative and not speculative:
                    entry.speculative = False
                    state.num_candidates += 1
                    state.num_evaluated += entry.is_evaluated
                    state.pending.append(name(number))
                return number
        assert self._soup_place is not None
        state.candidates.append(
            make_candidate(self.settings, self.sources, self._soup_place, list(members), speculative=speculative)
        )
        number = len(state.candidates) - 1
        if not speculative:
            state.num_candidates += 1
            state.pending.append(name(number))
        return number

    # -- evaluation ---------------------------------------------------------------------------------------------------

    def _request_evaluation(self, name: str, entry: MergeEntry, split: str, *, all_at_once: bool) -> Iterator[Work]:
        """Yield the work items that evaluate an entry on a split; see `Evaluation.all_at_once`."""
        if split in entry.metrics:
            return
        if entry.evaluation is None:
            samples = total = self.state.sources.samples[split]
            if entry.searched and split == "validation":
                search, round_ = self._searches[entry.place], len(entry.rounds)
                if round_ and not search.is_over(self._list_method_candidates(entry.place), round_ - 1):
                    return
                samples = search.rounds(total)[round_]
            entry.evaluation = Evaluation(split, 0, entry.weights, samples, subsampled=samples < total)
        entry.evaluation.all_at_once = all_at_once
        for request in entry.evaluation.take_requests():
            inputs, params = request.inputs, {**request.params, "model": entry.arguments}
            if request.kind == "evaluate" and self.settings.negative_flips is not None:
                inputs = {**inputs, "before": self.state.sources.base}
                params["before"] = self.settings.model
            yield self._make_work(name, request.kind, inputs, params, Counts.ASIDE)

    def _handle_evaluation(self, name: str, completed: WorkResult) -> Iterable[Row]:
        """Record an evaluation result, and score the entry once its evaluation is complete."""
        entry = self._get_entry(name)
        evaluation = entry.evaluation
        assert evaluation is not None
        prefix = f"{evaluation.split}_"
        for row in evaluation.record_result(completed):
            entry.evaluation = None
            metrics = {name.removeprefix(prefix): value for name, value in row.metrics.items()}
            if evaluation.subsampled:
                entry.rounds.append(metrics)
                return self._handle_subset_score(entry, evaluation.samples)
            entry.metrics[evaluation.split] = metrics
        if entry.evaluation is not None:
            if not entry.speculative:
                self.state.pending.append(name)
            return ()
        if entry.is_baseline and evaluation.split == "validation":
            self.state.pending.append(name)
        if entry.is_baseline or evaluation.split == "test":
            return self._report_test()
        return self._handle_score(name, entry)

    def _handle_subset_score(self, entry: MergeEntry, samples: int) -> Iterable[Row]:
        """Handle an evaluation on a subset: eliminate candidates, and advance the rest once the rung is complete."""
        state, search, round_ = self.state, self._searches[entry.place], len(entry.rounds) - 1
        for last in list(
            search.find_eliminated(self._list_method_candidates(entry.place), round_, self.settings.score)
        ):
            last.weights, last.note = NONE, f"eliminated after {samples:,} samples"
            state.num_evaluated += 1
        if search.is_over(self._list_method_candidates(entry.place), round_):
            promoted = (n for n, other in enumerate(state.candidates) if other.place == entry.place and other.weights)
            state.pending.extend(map("candidate.{}".format, promoted))
        self._search(entry.place)
        return [self._make_row({})]

    def _handle_score(self, name: str, entry: MergeEntry) -> Iterable[Row]:
        state = self.state
        if entry.speculative:
            return ()
        state.num_evaluated += 1
        kind, _, number = name.partition(".")
        if kind == "source":
            state.sources.num_evaluated += 1
            if state.sources.num_evaluated == len(self.sources):
                self._require_metric()
                scores = [self._score(source) for source in self.sources]
                state.best_source = scores.index(max(scores))
                for index in self._best_source_places:
                    self._add_candidate(index, [state.best_source])
                self._queue_candidates({"distill"})
        elif entry.recipe != "greedy_soup":
            self._compare(int(number))
            if entry.searched:
                entry.rounds.append(entry.selection_metrics)
                self._search(entry.place)
        if state.best_source >= 0:
            self._grow_soup()
        value = entry.value(self.settings.metric)
        rows = [self._make_row({} if isnan(value) else {self._metric_key: value})]
        soup_done = state.soup is None or state.soup.next is None
        if state.best_source >= 0 and soup_done and state.num_evaluated == len(self.sources) + state.num_candidates:
            rows.extend(self._begin_test())
        return rows

    def _begin_test(self) -> Iterable[Row]:
        """Start the test phase, releasing all models except the chosen candidate and its alternatives."""
        state = self.state
        state.phase, state.pending = Phase.TEST, [f"candidate.{state.chosen}", f"source.{state.best_source}"]
        samples, base = state.sources.samples["test"], state.sources.base
        assert self.best_source is not None
        assert self.chosen is not None
        state.diagnostics = MergeDiagnostics.begin(self.sources, base, self.best_source, self.chosen, samples)
        if len(self.sources) - len(self.settings.unaveraged) > 1:
            self._queue_equal_weights(self.chosen)
        self._release_models()
        return ()

    def _queue_equal_weights(self, chosen: MergeEntry) -> None:
        """Queue the test of the candidate with equal weights, or a baseline if no candidate has them."""
        state = self.state
        baseline = make_baseline(self.settings, self.sources, chosen)
        matches = [
            bool(entry.weights) and entry.has_equal_weights and entry.recipe == baseline.recipe
            for entry in state.candidates
        ]
        if any(matches):
            state.equal_weights = matches.index(True)
        else:
            state.equal_weights = len(state.candidates)
            state.candidates.append(baseline)
        if state.equal_weights != state.chosen:
            state.pending.append(f"candidate.{state.equal_weights}")

    def _release_models(self) -> None:
        """Release the models that the test phase does not evaluate, once the baseline no longer needs them."""
        if self.equal_weights is not None and not self.equal_weights.weights:
            return
        tested = [self.chosen, *self.alternatives.values()]
        for entry in (*self.sources, *self.state.candidates):
            entry.predictions = entry.converted = NONE
            if not any(entry is other for other in tested):
                entry.weights = NONE

    def _make_row(self, metrics: Mapping[str, float]) -> Row:
        """Return a metrics row whose `progress` counts the models trained and evaluated."""
        done = self.state.sources.trained + self.state.num_evaluated
        return Row(done, {"progress": float(done), **metrics})

    def _compare(self, number: int) -> None:
        """Compare a candidate with the best so far, and release the loser's weights unless they may be tested."""
        state, chosen = self.state, self.chosen
        entry = state.candidates[number]
        if chosen is None or self._rank(number) > self._rank(state.chosen):
            state.chosen, entry = number, chosen or entry
        if entry is not self.chosen and not entry.has_equal_weights:
            entry.weights = NONE

    def _rank(self, number: int) -> tuple[float, int, int]:
        """Return a candidate's sort key; the highest wins. Ties go to the method listed first."""
        entry = self.state.candidates[number]
        return self._score(entry), -entry.place, -number

    def _report_test(self) -> Iterable[Row]:
        """Return the final row once the test evaluations and the diagnostics are done."""
        state = self.state
        chosen = self.chosen
        assert chosen is not None
        last_split = "test" if state.sources.samples["test"] else "validation"
        tested = [chosen, *self.alternatives.values()]
        if state.diagnostics.left or any(last_split not in entry.metrics for entry in tested):
            return ()
        state.phase = Phase.DONE
        plain = {
            f"{prefix}_{name}": value
            for prefix, entry in self.alternatives.items()
            for name, value in entry.split_metrics.items()
        }
        return [self._make_row({**plain, **chosen.split_metrics})]

    @property
    def _metric_key(self) -> str:
        return f"validation_{self.settings.metric}"

    def _require_metric(self) -> None:
        """Raise RunFailed if no source reports the selection metric."""
        evaluated = [source.metrics["validation"] for source in self.sources]
        if not any(self.settings.metric in metrics for metrics in evaluated):
            known = ", ".join(dict.fromkeys(name for metrics in evaluated for name in metrics))
            raise RunFailed(f"merge.metric is {self.settings.metric!r}, but the task's metrics are: {known or 'none'}")

    def _score(self, entry: MergeEntry) -> float:
        return self.settings.score(entry.selection_metrics)

    # -- work items ---------------------------------------------------------------------------------------------------

    def _get_entry(self, name: str) -> MergeEntry:
        kind, _, number = name.partition(".")
        return (self.sources if kind == "source" else self.state.candidates)[int(number)]

    def _make_work(
        self,
        name: str,
        kind: str,
        inputs: Mapping[str, Ref],
        params: Mapping[str, Any],
        counts: Counts = Counts.QUORUM,
    ) -> Work:
        state = self.state
        state.round += counts is Counts.QUORUM  # a separate round, so that it waits for no other work
        if self._is_optional(name):
            params = {**params, OPTIONAL: True}
        work = Work(state.next_id, state.round, kind, inputs, params, Place(), counts)
        state.in_flight[work.id] = name
        state.next_id += 1
        return work
