"""The federated strategies on the virtual pool, checked from the histories of toy runs."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import pytest
from hypothesis import given, reject
from hypothesis import strategies as st

from ripieno.orchestrator.engine.components import make_quorum
from ripieno.orchestrator.engine.core.engine_interfaces import Quorum, Strategy
from ripieno.orchestrator.engine.core.messages import (
    Actions,
    Cause,
    DecisionRecord,
    EventBatch,
    Failure,
    Ref,
    Result,
    Row,
    Work,
    WorkerAvailability,
    WorkResult,
)
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.engine.worker_pools.latency_models import Constant, Latency, ShiftedExponential
from ripieno.orchestrator.engine.worker_pools.simulated_pool import Faults, VirtualPool
from ripieno.orchestrator.errors import RunFailed
from ripieno.orchestrator.federate.strategy.fedbuff import BufferedFederation
from ripieno.orchestrator.federate.strategy.global_model_versions import GlobalModel
from ripieno.orchestrator.federate.strategy.settings_and_metrics import (
    ClientUpdate,
    build_local_params,
    compute_gradient_signals,
    summarize_round,
)
from ripieno.orchestrator.federate.strategy.synchronous_rounds import Federation
from ripieno.orchestrator.train.backup_workers.deadline_and_min_results import Deadline
from tests.support.invariant_checking_core import CheckedCore
from tests.support.toy_problems import federate
from tests.support.toy_problems.toy_problem import execute

MAX_EVENT_BATCHES = 3000
QUICK = {kind: Constant(0.01) for kind in ("init", "partition", "combine", "evaluate")}
FAULTS = Faults(crash=0.05, back_s=1.5, duplicate=0.1, slow=0.1)
SEEDS = st.integers(0, 10**6)


@dataclass
class History:
    """A whole run, as an observer saw it."""

    values: MemoryValues
    works: dict[int, Work] = field(default_factory=dict)
    told: list[int] = field(default_factory=list)
    rows: list[Row] = field(default_factory=list)
    most_out: int = 0
    decided: list[DecisionRecord] = field(default_factory=list)

    def list_requested(self, round_: int) -> list[str]:
        works = (work for work in self.works.values() if work.kind == "local_update" and work.round == round_)
        return [str(work.params["client"]) for work in works]

    def combined(self) -> list[Work]:
        return [work for work in self.works.values() if work.kind == "combine"]

    def rounds(self) -> list[Row]:
        return [row for row in self.rows if "round" in row.metrics]


def run(
    strategy: Strategy,
    quorum: Quorum,
    *,
    seed: int = 0,
    workers: int = 5,
    faults: Faults | None = None,
    fails: Callable[[Work], Cause | None] = lambda work: None,
    slow: Mapping[int, float] | None = None,
) -> History:
    """Run the toy federation to its end. `slow` has the workers' slowdown factors."""
    values = MemoryValues()
    do = execute(federate.KINDS, values, seed)

    def do_or_fail(work: Work) -> tuple[Mapping[str, Ref], Mapping[str, float]]:
        if (cause := fails(work)) is not None:
            raise WorkFailed(Failure(cause, f"so it is with work {work.id}"))
        return do(work)

    latency = Latency(ShiftedExponential(0.7), factors=slow or {}, by_kind=QUICK)
    pool = VirtualPool(workers, do_or_fail, seed=seed, latency=latency, faults=faults)
    core, history = CheckedCore(strategy, quorum, seed=seed), History(values)
    out: dict[int, str] = {}
    for _ in range(MAX_EVENT_BATCHES):
        if core.finished:
            return history
        batch = pool.wait(core.deadline_s)
        actions = core.handle(batch)
        pool.cancel(actions.cancel)
        pool.submit(actions.submit)
        _note(history, batch, actions, out)
    raise AssertionError("it goes on and on")


def run_with_faults(strategy: Strategy, quorum: Quorum, seed: int, faults: Faults | None) -> History:
    """Like `run`, with faults. Losing the aggregator three times in one aggregation correctly fails the run."""
    try:
        return run(strategy, quorum, seed=seed, faults=faults)
    except RunFailed as failed:
        if "failed permanently" in failed.reason:
            reject()
        raise


def _note(history: History, batch: EventBatch, actions: Actions, out: dict[int, str]) -> None:
    for event in batch.events:
        if isinstance(event, Result):
            out.pop(event.work_id, None)
    for assignment in actions.submit:
        history.works[assignment.work.id] = assignment.work
        if assignment.work.kind == "local_update":
            out[assignment.work.id] = str(assignment.work.params["client"])
    history.most_out = max(history.most_out, len(out))
    history.told.extend(told.work.id for told in actions.completed if told.result.failure is None)
    history.rows.extend(actions.rows)
    history.decided.extend(actions.decided)


def updates_of(combine: Work) -> Any:
    return combine.params["updates"]


QUORUMS = st.sampled_from(
    [make_quorum("full"), make_quorum("static", k=4), make_quorum("rate"), Deadline(make_quorum("full"), 0.7, 2)]
)


@given(SEEDS, QUORUMS, st.sampled_from([None, FAULTS]))
def test_every_round_combines_updates_of_different_clients_all_from_the_newest_weights(
    seed: int, quorum: Quorum, faults: Faults | None
) -> None:
    history = run_with_faults(Federation(federate.settings("fedlaw")), quorum, seed, faults)
    assert [row.step for row in history.rounds()] == list(range(1, 9))
    weights = Ref("0.weights")
    for number, combine in enumerate(history.combined(), start=1):
        updates = updates_of(combine)
        clients = [update["client"] for update in updates]
        assert 1 <= len(clients) == len(set(clients)) <= 6
        assert combine.inputs["weights"] == weights
        assert set(clients) <= set(history.list_requested(number))
        assert {history.works[update["id"]].inputs["weights"] for update in updates} == {weights}
        weights = Ref(f"{combine.id}.weights")


@given(SEEDS, QUORUMS, st.sampled_from([None, FAULTS]))
def test_client_state_is_updated_exactly_when_the_client_is_counted(
    seed: int, quorum: Quorum, faults: Faults | None
) -> None:
    """Each counted visit adds one to the client's count and to the server's, like SCAFFOLD's invariant."""
    strategy = Federation(federate.settings("scaffold"))
    history = run_with_faults(strategy, quorum, seed, faults)
    visits = {client: int(history.values.get(ref)["visits"]) for client, ref in strategy.state.memory.items()}
    counted = Counter(update["client"] for combine in history.combined() for update in updates_of(combine))
    assert visits == dict(counted)
    assert int(history.values.get(strategy.state.server)["visits"]) == sum(counted.values())


@given(SEEDS)
def test_the_clients_of_a_round_depend_on_seed_and_round_alone(seed: int) -> None:
    """They do not depend on workers, speeds or quorums."""
    one = run(Federation(federate.settings("fedlaw")), make_quorum("full"), seed=seed, workers=3)
    other = run(Federation(federate.settings("fedlaw")), make_quorum("static", k=6), seed=seed + 1, workers=9)
    drawn = [[sorted(history.list_requested(number)) for number in range(1, 9)] for history in (one, other)]
    assert drawn[0] == drawn[1]
    assert all(len(set(clients)) == 6 for clients in drawn[0])
    assert len({tuple(clients) for clients in drawn[0]}) > 1


def test_with_all_clients_required_every_round_samples_each_once() -> None:
    whole = federate.settings("fedlaw", asked=federate.CLIENTS, needed=federate.CLIENTS)
    history = run(Federation(whole), make_quorum("full"))
    for number in range(1, 9):
        assert sorted(history.list_requested(number), key=int) == [str(client) for client in range(federate.CLIENTS)]


def test_over_sampling_proceeds_without_the_slowest() -> None:
    history = run(Federation(federate.settings("fedlaw", asked=6, needed=4)), make_quorum("static", k=4), workers=6)
    assert [row.metrics["counted"] for row in history.rounds()] == [4.0] * 8


@pytest.mark.parametrize("quorum", ["rate", "dynamic"])
def test_an_adaptive_quorum_excludes_a_slow_worker_after_one_round(quorum: str) -> None:
    strategy = Federation(federate.settings("fedlaw", asked=5, needed=5))
    decided = run(strategy, make_quorum(quorum), slow={3: 20.0}).decided
    assert "no statistics yet" in decided[0].decision.why
    assert all("no statistics yet" not in each.decision.why for each in decided[1:])
    assert {each.present for each in decided} == {5}
    assert all(each.decision.wait_for < 5 for each in decided[1:])


def test_a_deadline_closes_a_round_with_the_results_so_far() -> None:
    quorum = Deadline(make_quorum("full"), 1.2, 1)
    history = run(Federation(federate.settings("fedlaw")), quorum, workers=6, faults=Faults(slow=0.3))
    counted = [row.metrics["counted"] for row in history.rounds()]
    assert min(counted) < 6
    assert len(counted) == 8


def test_evaluation_runs_every_few_rounds_and_the_test_once_at_the_end() -> None:
    history = run(Federation(federate.settings("fedlaw")), make_quorum("full"))
    steps = {
        name: [row.step for row in history.rows if f"{name}_loss" in row.metrics] for name in ("validation", "test")
    }
    assert steps == {"validation": [3, 6, 8], "test": [8]}


def test_the_learning_rate_falls_from_round_to_round() -> None:
    history = run(Federation(federate.settings("fedlaw")), make_quorum("full"))
    rates = defaultdict(set)
    for work in history.works.values():
        if work.kind == "local_update":
            optimizer: Any = work.params["optimizer"]
            rates[work.round].add(optimizer["lr"])
    assert {round_: lr for round_, (lr,) in rates.items()} == {n: 0.1 * 0.99 ** (n - 1) for n in range(1, 9)}


def test_a_client_that_fails_is_not_counted() -> None:
    def fails(work: Work) -> Cause | None:
        return Cause.NON_FINITE if work.params.get("client") == "3" else None

    history = run(Federation(federate.settings("fedlaw")), make_quorum("full"), fails=fails)
    requested = sum("3" in history.list_requested(number) for number in range(1, 9))
    assert requested > 0
    assert sum(row.metrics["counted"] for row in history.rounds()) == 8 * 6 - requested


@pytest.mark.parametrize("able", [1, 2, 11])
@pytest.mark.parametrize("buffered", [False, True], ids=["rounds", "buffered"])
def test_permanently_ineligible_clients_are_excluded_and_named(able: int, buffered: bool) -> None:
    chosen = federate.settings("fedbuff" if buffered else "fedlaw", asked=3, needed=3)
    strategy = BufferedFederation(chosen) if buffered else Federation(chosen)

    def fails(work: Work) -> Cause | None:
        return Cause.UNFIT if int(str(work.params.get("client", 0))) >= able else None

    history = run(strategy, make_quorum("first" if buffered else "full"), fails=fails)
    assert len(history.rounds()) == 8
    requested = [int(str(work.params["client"])) for work in history.works.values() if work.kind == "local_update"]
    unable = [client for client in requested if client >= able]
    assert len(unable) == len(set(unable)) > 0 or able == 11  # each once at most
    named = [text for _, text in strategy.excluded.rows()]
    assert sorted(named) == sorted(
        f"client {client}, once: so it is with work {strategy.excluded.reasons[str(client)].split()[-1]}"
        for client in unable
    )


@pytest.mark.parametrize("buffered", [False, True], ids=["rounds", "buffered"])
def test_a_run_without_eligible_clients_fails_with_the_reason(buffered: bool) -> None:
    chosen = federate.settings("fedbuff" if buffered else "fedlaw", asked=3, needed=3)
    strategy = BufferedFederation(chosen) if buffered else Federation(chosen)
    with pytest.raises(RunFailed, match=r"12 clients .*client \d+: so it is with work"):
        run(
            strategy,
            make_quorum("first" if buffered else "full"),
            fails=lambda work: Cause.UNFIT if work.kind == "local_update" else None,
        )


def test_a_round_in_which_all_clients_fail_draws_others() -> None:
    failed: list[int] = []

    def fails(work: Work) -> Cause | None:
        if work.kind == "local_update" and work.round == 2 and len(failed) < 6:
            failed.append(work.id)
            return Cause.BAD_REPLY if len(failed) % 2 else Cause.NON_FINITE
        return None

    history = run(Federation(federate.settings("fedlaw", asked=3, needed=3)), make_quorum("full"), fails=fails)
    assert len(history.rounds()) == 8


@pytest.mark.parametrize("cause", [Cause.OUT_OF_MEMORY, Cause.BAD_REPLY, Cause.TIMEOUT])
@pytest.mark.parametrize("buffered", [False, True], ids=["rounds", "buffered"])
def test_clients_that_always_fail_end_the_run_with_the_reason(cause: Cause, buffered: bool) -> None:
    chosen = federate.settings("fedlaw", asked=3, needed=3)
    strategy = BufferedFederation(chosen) if buffered else Federation(chosen)
    reason = "round 1, 3 times|12 clients failed|every connected worker"
    with pytest.raises(RunFailed, match=reason):
        run(
            strategy,
            make_quorum("first" if buffered else "full"),
            fails=lambda work: cause if work.kind == "local_update" else None,
        )


def test_site_work_is_pinned_and_irreplaceable() -> None:
    strategy = Federation(federate.settings("scaffold", asked=4, needed=3, real=True))
    history = run(strategy, make_quorum("static", k=3))
    for work in history.works.values():
        if work.kind == "local_update":
            assert work.place.worker == work.params["client"]
            assert work.irreplaceable
            assert work.params["simulated"] is None
        else:
            assert work.place.role == "aggregator"
    assert strategy.partition == ""


@pytest.mark.parametrize("buffered", [False, True], ids=["rounds", "buffered"])
def test_a_site_with_rejected_results_is_asked_once_per_version_and_the_others_continue(buffered: bool) -> None:
    chosen = federate.settings("fedlaw", asked=5, needed=4, real=True)
    strategy = BufferedFederation(chosen) if buffered else Federation(chosen)
    history = run(
        strategy,
        make_quorum("first") if buffered else make_quorum("static", k=4),
        fails=lambda work: Cause.BAD_REPLY if work.params.get("client") == "worker-3" else None,
    )
    requested = [work for work in history.works.values() if work.params.get("client") == "worker-3"]
    assert len(history.rounds()) == 8
    assert 0 < len(requested) <= 9


@pytest.mark.parametrize("requested", [1, 2, 4])
@pytest.mark.parametrize("cause", [Cause.BAD_REPLY, Cause.LOST_WORKER, Cause.TIMEOUT])
@pytest.mark.parametrize("buffered", [False, True], ids=["rounds", "buffered"])
def test_one_site_that_always_fails_at_once_ends_no_run(cause: Cause, requested: int, buffered: bool) -> None:
    chosen = federate.settings("fedlaw", asked=requested, needed=min(requested, 2), real=True)
    strategy = BufferedFederation(chosen) if buffered else Federation(chosen)

    def fails(work: Work) -> Cause | None:
        return cause if work.params.get("client") == "worker-1" else None

    quorum = make_quorum("first" if buffered else "full")
    assert len(run(strategy, quorum, workers=3, fails=fails, slow={1: 0.1}).rounds()) == 8


def test_a_site_that_was_lost_may_try_again_in_the_same_round() -> None:
    strategy = Federation(federate.settings("fedlaw", asked=4, needed=4, real=True))
    history = run(strategy, make_quorum("full"), workers=4, faults=Faults(crash=0.15, back_s=0.1))
    again = [
        number
        for number in range(1, 9)
        if len(history.list_requested(number)) > len(set(history.list_requested(number)))
    ]
    assert again


@pytest.mark.parametrize("seed", range(12))
def test_no_round_skips_a_site_that_reconnected_immediately(seed: int) -> None:
    strategy = Federation(federate.settings("fedlaw", asked=4, needed=4, real=True))
    history = run(strategy, make_quorum("full"), seed=seed, workers=4, faults=Faults(crash=0.1, back_s=0.0))
    assert [len(updates_of(combine)) for combine in history.combined()] == [4] * 8


@given(SEEDS, st.sampled_from([None, FAULTS]), st.integers(1, 5), st.integers(1, 6))
def test_each_fedbuff_step_has_a_full_buffer_of_distinct_clients(
    seed: int, faults: Faults | None, needed: int, out: int
) -> None:
    strategy = BufferedFederation(federate.settings("fedbuff", asked=out, needed=needed))
    history = run_with_faults(strategy, make_quorum("first"), seed, faults)
    assert history.most_out <= out
    assert [row.step for row in history.rounds()] == list(range(1, 9))
    used: list[int] = []
    for version, combine in enumerate(history.combined()):
        updates = updates_of(combine)
        clients = [update["client"] for update in updates]
        assert len(clients) == len(set(clients)) == needed
        for update in updates:
            base = history.works[update["id"]].inputs["weights"]
            assert combine.inputs.get(f"base.{update['id']}", combine.inputs["weights"]) == base
            assert 0 <= update["staleness"] <= version
            assert (update["staleness"] == 0) == (base == combine.inputs["weights"])
            used.append(update["id"])
    assert len(used) == len(set(used))


def test_updates_that_are_too_stale_are_left_out() -> None:
    faults = Faults(slow=0.4)
    strict = BufferedFederation(federate.settings("fedbuff", asked=5, needed=1), max_staleness=0)
    history = run(strict, make_quorum("first"), faults=faults)
    assert sum(row.metrics["too_stale"] for row in history.rounds()) > 0
    for combine in history.combined():
        assert [update["staleness"] for update in updates_of(combine)] == [0]


def test_the_fedbuff_buffer_is_capped_at_the_number_of_sites() -> None:
    strategy = BufferedFederation(federate.settings("fedbuff", asked=9, needed=9, real=True))
    history = run(strategy, make_quorum("first"), workers=3)
    assert [row.metrics["counted"] for row in history.rounds()] == [3.0] * 8


@pytest.mark.parametrize("strategy", [Federation, BufferedFederation])
def test_given_initial_weights_stay_live_until_they_are_loaded(
    strategy: type[Federation | BufferedFederation],
) -> None:
    given_ = strategy(replace(federate.settings("fedlaw"), started=True))
    assert set(given_.list_live_refs()) == {"given.start"}
    works = given_.ask(WorkerAvailability({}, []))
    assert works[0].inputs == {"given": "given.start"}


def test_three_consecutive_versions_without_a_usable_update_fail_the_run() -> None:
    versions, chosen = GlobalModel(samples={"validation": 0, "test": 0}), federate.settings("fedlaw", rounds=99)

    def check_rounds(counted: float) -> None:
        work = Work(1, 1, "combine", {}, {})
        versions.record_version(
            WorkResult(work, Result(1, 1, "a", {"weights": Ref("1.weights")}, {"counted": counted}, 0, 0), 0), chosen
        )

    for counted in (0, 0, 1, 0, 0):
        check_rounds(counted)
    with pytest.raises(RunFailed, match=r"NaN.* 3 .*federate.local.optimizer.lr"):
        check_rounds(0)


def sent(client: str, **metrics: float) -> ClientUpdate:
    whole = {"weight": 10.0, "loss": 1.0, "first_loss": 2.0, **metrics}
    return ClientUpdate(1, client, 0, Ref("1.update"), Ref("0.weights"), whole)


def test_losses_are_weighted_as_updates_are_and_their_spread_is_that_between_clients() -> None:
    row = summarize_round(
        3, [sent("a", loss=1.0, weight=30.0), sent("b", loss=3.0)], {"counted": 2.0, "sum_norm2": 9.0}
    )
    assert row == {"round": 3.0, "loss": 1.5, "loss_sd": 1.0, "loss_min": 1.0, "loss_max": 3.0, "counted": 2.0}
    assert summarize_round(3, [sent("a", loss=2e200), sent("b", loss=0.0)], {})["loss_sd"] == 1e200


def test_the_quorum_gets_gradient_statistics_only_if_clients_use_sgd() -> None:
    combined = {"sum_norm2": 8.0, "mean_norm2": 2.0}
    signals = compute_gradient_signals([sent("a", reach=0.5), sent("b", reach=1.5)], combined)
    assert signals == {"loss": 2.0, "k": 2.0, "sum_norm2": 8.0, "norm2": 2.0, "learning_rate": 1.0}
    assert compute_gradient_signals([sent("a", reach=0.5), sent("b")], combined) == {}
    assert (
        compute_gradient_signals([sent("a", reach=1e-200)], combined) == {}
    )  # the learning rate has fallen to nothing


def test_client_params_are_json_that_the_operation_accepts() -> None:
    params = build_local_params(federate.settings("scaffold"), "4", version=2)
    assert params["simulated"] == {"number": 4, "partition": {"kind": "iid", "clients": 12, "seed": 7}}
    assert params["optimizer"] == {"name": "sgd", "lr": 0.1 * 0.99**2}
    assert params["control"] == "scaffold"
