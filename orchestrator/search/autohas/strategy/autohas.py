"""The AutoHAS strategy: short trials of sampled configurations train a policy, whose favorites are then retrained."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from random import Random
from statistics import fmean, pstdev
from typing import Literal

import msgspec
from msgspec import Struct

from ripieno.orchestrator.engine.core.journaled_choices import POLICY, recall
from ripieno.orchestrator.engine.core.messages import (
    AGGREGATOR,
    NONE,
    WORKER,
    Counts,
    Failure,
    Json,
    Late,
    Place,
    Ref,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.engine.spaces.architecture_parameters import list_covering_architectures
from ripieno.orchestrator.engine.spaces.search_space import Config
from ripieno.orchestrator.engine.spaces.space_discretization import Category, build_config
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.runtime.strategy.model_evaluation import read_split_sizes
from ripieno.orchestrator.search.autohas.strategy.autohas_base_strategy import (
    FORWARD_COST,
    PolicySearch,
    compute_reward,
)
from ripieno.orchestrator.search.autohas.strategy.autohas_policy_metrics import compute_policy_metrics
from ripieno.orchestrator.search.autohas.strategy.conservative_lr_candidate import add_conservative_candidate
from ripieno.orchestrator.search.autohas.strategy.model_cost_limits import ModelCosts
from ripieno.orchestrator.search.methods.autohas_policy import Cell, Policy, PolicySettings, PolicyState, Sample
from ripieno.orchestrator.search.strategy.best_configuration_selection import FinalSelection, FinalSelectionSettings
from ripieno.orchestrator.search.strategy.chance_check import ChanceCheck

ATTEMPTS = 3  # the run fails after all candidates of one update have failed this often

Weights = Literal["fresh", "young", "kept"]
"""Initial weights of candidates: their own (fresh), or shared and reset periodically (young) or never (kept)."""


class Phase(StrEnum):
    INIT = "init"  # count the samples
    MAKE = "make"  # initialize the shared weights
    CANDIDATES = "candidates"  # evaluate sampled configurations
    LEARN = "learn"  # train the shared weights on the sampled architectures
    FINAL = "final"  # retrain the most likely configurations from scratch, and test the best


@dataclass(frozen=True, slots=True)
class AutohasSettings:
    """Settings of an AutoHAS search.

    Attributes:
        decisions: The search space as categorical decisions.
        final: Settings of the final retraining. Candidates use its `plan` too, except for training length and
            validation samples. The shared weights train with its base settings. A metric to minimize gives the reward
            exp(-metric).
        candidates: Candidates per policy update, >= 1.
        updates: Maximum number of policy updates, >= 1.
        steps: Training steps per candidate, >= 1.
        validation: Maximum validation samples per candidate, >= 1.
        renew: Updates between resets of "young" weights, >= 1.
        share_steps: Steps on the shared weights per sampled architecture, >= 1.
        group_by: Names of decisions. Only architectures that agree on them share weights.
        warm_up: Initial rounds that only train the shared weights, >= 0.
        confident: Stop once the most likely configuration's probability exceeds this.
        late: Use results that missed the quorum in the next update.
        on_workers: Workers train the shared weights instead of the aggregator, which has no GPU.
    """

    decisions: tuple[Category, ...]
    seed: int
    final: FinalSelectionSettings
    policy: PolicySettings = field(default_factory=PolicySettings)
    candidates: int = 4
    updates: int = 100
    steps: int = 20
    validation: int = 256
    weights: Weights = "fresh"
    renew: int = 5
    share_steps: int = 1
    group_by: tuple[str, ...] = ()
    warm_up: int = 0
    confident: float = 0.9
    late: bool = True
    costs: ModelCosts = field(default_factory=ModelCosts)
    on_workers: bool = False

    @property
    def model_role(self) -> str:
        return WORKER if self.on_workers else AGGREGATOR


class RunningCandidate(Struct):
    """A running candidate, with the log probability of its cell when it was sampled."""

    cell: Cell
    log_probability: float


class FinishedCandidate(Struct):
    """A finished candidate. `reward` is None if it diverged, or if it is `unscored` on its validation subset."""

    work_id: int
    cell: Cell
    log_probability: float
    reward: float | None
    unscored: bool = False


class State(
    Struct,
    rename={
        "requested": "asked",
        "sampled": "drawn",
        "in_flight": "out",
        "has_metric": "judged",
        "lowest_reward": "least",
        "metric_error": "lacks",
        "final_selection": "finale",
        "feasible": "within",
    },
):
    """The state of `Autohas`, apart from its policy."""

    phase: Phase = Phase.INIT
    requested: bool = False  # this phase's work has been requested
    next_id: int = 0
    round: int = 0  # rounds done: updates and warm-up
    updates: int = 0
    attempts: int = 0  # times that all candidates of this update failed
    samples: dict[str, int] = {}  # by split
    shared: Ref = NONE
    sampled: list[Cell] = []  # architectures to train the shared weights on
    in_flight: dict[int, RunningCandidate] = {}  # work id -> running candidate, including late ones
    waiting: list[int] = []  # ids of work that can still count in this round
    late: list[FinishedCandidate] = []
    has_metric: bool = False  # some candidate has reported the metric
    lowest_reward: float = 0.0  # lowest reward so far, given to diverged candidates
    metric_error: str = ""  # error message of the latest candidate without the metric
    cost_steps: float = 0.0
    now_s: float = 0.0  # arrival time of the latest result
    final_selection: FinalSelection = msgspec.field(default_factory=FinalSelection)
    stopping: bool = False  # the run was asked to end early
    widenings: int = 0  # times that the number of validation samples was doubled
    feasible: list[Cell] = []  # scored configurations within the cost limits


class Autohas(PolicySearch):
    """The AutoHAS strategy. A round waits for k of M candidates, updates the policy, then trains any shared weights.

    The candidates of one update share their seed, training batches and validation samples, so they differ only in their
    configuration.

    Source: Dong, Tan, Yu, Peng, Gabrys, Le 2020, arXiv:2006.03656. Ours adds fresh or young weights for searching
        training hyperparameters, the quorum, importance weights for late results, and retraining on several seeds.
    """

    def __init__(self, settings: AutohasSettings) -> None:
        self.settings = settings
        self.policy = Policy(settings.decisions, settings.policy)
        self._state = State()

    def ask(self, idle: WorkerAvailability) -> Sequence[Work]:
        state = self._state
        if state.phase is Phase.FINAL:
            items = state.final_selection.ask(state.next_id, state.round + 1, self.settings.final)
            state.next_id += len(items)
            return items
        if state.requested:
            return ()
        state.requested = True
        if state.phase is Phase.INIT:
            params: Mapping[str, Json] = {"model": self._model((0,) * len(self.settings.decisions))}
            return [self._work("init", {}, params, self.settings.model_role, Counts.REQUIRED)]
        return self._request_candidates() if state.phase is Phase.CANDIDATES else [self._share()]

    def tell(self, results: Sequence[WorkResult]) -> Sequence[Row]:
        rows: list[Row] = []
        counted: list[FinishedCandidate] = []
        for completed in results:
            self._state.now_s = max(self._state.now_s, completed.result.received_s)
            if completed.work.kind == "candidate":
                counted.extend(self._handle_candidate(completed))
            elif completed.work.kind == "share":
                self._handle_shared_weights(completed)
            elif self._state.phase is Phase.FINAL:
                finals = self._state.final_selection.tell(completed, self.settings.final)
                rows.extend(row._replace(step=row.step + self._state.updates) for row in finals)
                self._refuse_arbitrary_choice(self.settings.final)
            else:
                self._handle_init(completed)
        if any(candidate.unscored for candidate in counted) and all(candidate.reward is None for candidate in counted):
            self._widen_validation()
        elif counted:
            rows.append(self._handle_quorum(counted))
        return rows

    def stop(self) -> None:
        """Select the model after the policy update in progress."""
        self._state.stopping = True

    @property
    def updates(self) -> int:
        """The number of policy updates so far."""
        return self._state.updates

    @property
    def validation_samples(self) -> int:
        """The current number of validation samples per update."""
        return min(self.settings.validation << self._state.widenings, self._state.samples["validation"])

    @property
    def cost_steps(self) -> float:
        """The cost of all candidates and shared-weight training, in steps at the base batch size; see FORWARD_COST."""
        return self._state.cost_steps

    @property
    def final_selection(self) -> FinalSelection:
        return self._state.final_selection

    def list_live_refs(self) -> Iterable[Ref]:
        return {self._state.shared, *self._state.final_selection.list_live_refs()} - {NONE}

    @property
    def state(self) -> tuple[State, PolicyState]:
        """The strategy's state and the policy's."""
        return self._state, self.policy.state

    @state.setter
    def state(self, state: tuple[State, PolicyState]) -> None:
        self._state, self.policy.state = state

    # -- requests -----------------------------------------------------------------------------------------------------

    def _work(
        self, kind: str, inputs: Mapping[str, Ref], params: Mapping[str, Json], role: str, counts: Counts
    ) -> Work:
        """Create the next work item. Round 0 counts the samples."""
        state = self._state
        number = 0 if state.phase is Phase.INIT else state.round + 1
        late = Late.KEEP if self.settings.late else Late.DROP
        work = Work(state.next_id, number, kind, inputs, params, Place(role=role), counts, late)
        state.next_id += 1
        return work

    def _build_params(self, config: Config) -> dict[str, Json]:
        return self.settings.final.plan.training.build_params(config)

    def _model(self, cell: Cell) -> dict[str, Json]:
        return self.settings.final.plan.training.build_model_arguments(self._build_config(cell))

    def _group(self, cell: Cell) -> str:
        config = self._build_config(cell)
        return json.dumps([config.get(name) for name in self.settings.group_by], sort_keys=True)

    def _draw(self, random: Random) -> Cell:
        return tuple(recall(POLICY, lambda: self.policy.draw(random)))

    def _build_config(self, cell: Cell) -> Config:
        return recall(POLICY, lambda: build_config(self.settings.decisions, cell))

    def _make_rng(self, purpose: str) -> Random:
        return Random(f"{self.settings.seed} autohas {purpose} {self._state.round} {self._state.attempts}")

    def _request_candidates(self) -> Sequence[Work]:
        """Sample the candidates. Their data, initial weights, seed and validation slice depend on the round."""
        state, settings = self._state, self.settings
        count = self.validation_samples
        start = self._make_rng("validation").randrange(state.samples["validation"] - count + 1)
        draws = self._make_rng("cells")
        inputs = {"shared": state.shared} if state.shared else {}
        items = []
        for _ in range(settings.candidates):
            cell = self._draw(draws)
            params = self._describe_candidate(cell, start)
            items.append(self._work("candidate", inputs, params, WORKER, Counts.QUORUM))
            state.in_flight[items[-1].id] = RunningCandidate(cell, self.policy.log_probability(cell))
        state.waiting = [work.id for work in items]
        return items

    def _describe_candidate(self, cell: Cell, start: int) -> Mapping[str, Json]:
        state = self._state
        settings = self.settings
        config = self._build_config(cell)
        return {
            **self._build_params(config),
            "metric": settings.final.plan.metric,
            "draw": state.round,
            "epoch": state.round,
            "block": 0,
            "steps": settings.steps,
            "start": start,
            "count": self.validation_samples,
            **({"costs": list(settings.costs.targets)} if settings.costs.targets else {}),
            **({"group": self._group(cell)} if settings.group_by else {}),
        }

    def _share(self) -> Work:
        """Request training of the shared weights, initializing them if needed, on the batches after the candidates'."""
        state, settings = self._state, self.settings
        inputs = {"shared": state.shared} if state.shared else {}
        common = self._build_params({})
        params: Mapping[str, Json] = {
            **{name: common[name] for name in ("optimizer", "batch_size", *settings.final.plan.training.options)},
            "draw": state.round,
            "epoch": state.round,
            "block": settings.steps,
            "steps": settings.share_steps,
            "models": [self._model(cell) for cell in state.sampled],
            **({"groups": [self._group(cell) for cell in state.sampled]} if settings.group_by else {}),
            "first_models": []
            if inputs
            else recall(POLICY, lambda: list_covering_architectures(settings.decisions, settings.final.plan.training)),
        }
        return self._work("share", inputs, params, settings.model_role, Counts.REQUIRED)

    # -- results ------------------------------------------------------------------------------------------------------

    def _handle_init(self, completed: WorkResult) -> None:
        state = self._state
        state.samples = read_split_sizes(completed)
        if not state.samples["validation"]:
            raise RunFailed(
                "the search scores its candidates on validation samples, but Task.data returned none. Return a "
                "validation split from Task.data"
            )
        self._next_round()

    def _next_round(self) -> None:
        """Start a round: train the shared weights during warm-up, else try candidates once the weights exist."""
        state, settings = self._state, self.settings
        state.sampled, state.attempts = [], 0
        if settings.weights == "young" and state.updates > 0 and state.updates % settings.renew == 0:
            state.shared = NONE
        if settings.weights == "fresh":
            self._enter(Phase.CANDIDATES)
        elif state.round < settings.warm_up:
            draws = self._make_rng("warm-up")
            state.sampled = [self._draw(draws) for _ in range(settings.candidates)]
            self._enter(Phase.LEARN)
        else:
            self._enter(Phase.CANDIDATES if state.shared else Phase.MAKE)

    def _enter(self, phase: Phase) -> None:
        self._state.phase, self._state.requested = phase, False

    def _handle_shared_weights(self, completed: WorkResult) -> None:
        state = self._state
        state.shared = completed.result.outputs["shared"]
        state.cost_steps += completed.result.metrics["steps"]
        if state.phase is Phase.MAKE:
            self._enter(Phase.CANDIDATES)
        else:
            state.round += 1
            self._next_round()

    def _handle_candidate(self, completed: WorkResult) -> Iterable[FinishedCandidate]:
        """Yield the candidate if it counts for this update; save a late one for the next."""
        state = self._state
        running = state.in_flight.pop(completed.work.id)
        if state.phase is Phase.FINAL:
            return
        if completed.result.failure is not None:
            self._handle_candidate_failure(completed.work.id, completed.result.failure)
            return
        metrics, params = completed.result.metrics, completed.work.params
        samples = metrics["steps"] * float(str(params["batch_size"])) + FORWARD_COST * float(str(params["count"]))
        state.cost_steps += samples / self.settings.final.plan.training.batch_size
        missing = not metrics["diverged"] and self.settings.final.plan.read_metric(metrics) is None
        partial = params["count"] != state.samples["validation"]
        unscored = partial and (missing or "undefined" in metrics)
        reward = None if unscored else self._compute_reward(metrics)
        if reward is not None:
            self.settings.costs.remember(state.feasible, running.cell, metrics, self.policy, self.settings.final.top)
        finished = FinishedCandidate(completed.work.id, running.cell, running.log_probability, reward, unscored)
        if completed.work.id in state.waiting:
            yield finished
        elif not unscored:
            state.late.append(finished)

    def _compute_reward(self, metrics: Mapping[str, float]) -> float | None:
        if metrics["diverged"]:
            return None
        plan = self.settings.final.plan
        self._state.has_metric |= (value := plan.read_metric(metrics)) is not None
        if value is None:
            self._state.metric_error = plan.describe_missing(metrics)
            return None
        return compute_reward(metrics, plan, self.settings.costs)

    def _handle_candidate_failure(self, work_id: int, failure: Failure) -> None:
        """Drop a failed candidate without a reward. If none is left, retry the update with new candidates."""
        state = self._state
        if work_id not in state.waiting:
            return
        state.waiting.remove(work_id)
        if state.waiting:
            return
        state.attempts += 1
        if state.attempts >= ATTEMPTS:
            reason = f"all candidates of update {state.updates + 1} failed {ATTEMPTS} times"
            raise RunFailed(f"{reason}: {failure.cause}: {failure.message}", traceback=failure.traceback)
        state.requested = False

    def _widen_validation(self) -> None:
        """Repeat an update whose validation samples gave no reward, for example because they lack a rare class."""
        state = self._state
        state.waiting, state.widenings, state.round = [], state.widenings + 1, state.round + 1
        if not self.settings.late:
            state.in_flight.clear()  # late results are never reported
        self._enter(Phase.CANDIDATES)

    def _handle_quorum(self, counted: Sequence[FinishedCandidate]) -> Row:
        state, settings = self._state, self.settings
        if state.metric_error and not state.has_metric:
            raise RunFailed(state.metric_error)
        late, state.late, state.waiting = state.late, [], []
        if not settings.late:
            state.in_flight.clear()  # late results are never reported
        candidates = sorted([*counted, *late], key=lambda candidate: candidate.work_id)  # independent of arrival order
        state.lowest_reward = min(
            [state.lowest_reward, *(candidate.reward for candidate in candidates if candidate.reward is not None)]
        )
        rewards = [state.lowest_reward if candidate.reward is None else candidate.reward for candidate in candidates]
        samples = zip(candidates, rewards, strict=True)
        self.policy.update([Sample(candidate.cell, reward, candidate.log_probability) for candidate, reward in samples])
        state.updates += 1
        metrics = compute_policy_metrics(self.policy)
        row = Row(
            state.updates,
            {
                "update": float(state.updates),
                "reward": fmean(rewards),
                "reward_sd": pstdev(rewards),
                "diverged": sum(candidate.reward is None for candidate in candidates) / len(candidates),
                "waited_for": float(len(counted)),
                "late": float(len(late)),
                "cost_steps": state.cost_steps,
                **metrics,
            },
        )
        is_confident = recall(POLICY, lambda: metrics["confidence"] > settings.confident)
        if state.stopping or state.updates >= settings.updates or is_confident:
            self._confirm()
        elif settings.weights == "fresh" or (settings.weights == "young" and state.updates % settings.renew == 0):
            state.round += 1  # skip training weights that would be discarded
            self._next_round()
        else:
            state.sampled = [item.cell for item in sorted(counted, key=lambda candidate: candidate.work_id)]
            self._enter(Phase.LEARN)
        return row

    def _confirm(self) -> None:
        state, settings = self._state, self.settings
        finalists = settings.costs.list_finalists(state.feasible, self.policy, settings.final.top)
        cells = finalists if settings.weights == "kept" else add_conservative_candidate(settings.decisions, finalists)
        configs = recall(POLICY, lambda: [build_config(settings.decisions, cell) for cell in cells])
        check = self._make_chance_check(cells[0])
        state.shared, state.late, state.phase = NONE, [], Phase.FINAL
        state.final_selection = FinalSelection.start(configs, state.samples, settings.final, state.now_s)
        state.final_selection.chance_check = check

    def _make_chance_check(self, favorite: Cell) -> ChanceCheck:
        inputs = {"shared": self._state.shared} if self._state.shared else {}
        candidate = self._describe_candidate(favorite, start=0)
        params = {"model": candidate["model"], "candidate": candidate}
        return ChanceCheck.create(inputs, params, self.settings.final.plan, self.validation_samples)
