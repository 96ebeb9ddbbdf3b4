"""Preemption, reservations and the books, for runs of hours under the real controller or in the simulated cluster."""

from dataclasses import replace

import pytest

from ripieno.orchestrator.controller.admin_settings import TeamPolicy, save_setting
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.controller.scheduling import POLICIES, Goodput, decide
from ripieno.orchestrator.controller.scheduling.cluster_model import UNITS, Cluster, Run, Shape, Slot, make_gpu_nodes
from ripieno.orchestrator.controller.scheduling_log import DecisionLog
from ripieno.orchestrator.controller.simulator.simulated_cluster import SimulatedCluster
from ripieno.orchestrator.controller.simulator.simulated_run import Workload
from ripieno.orchestrator.controller.usage_and_quotas import LOST, Consumer, sum_usage_h
from tests.support.long_histories import DAY_S, HOUR_S, NewestFirst
from tests.support.simulated_engines import EPOCH_S, SimulatedTeam

pytestmark = pytest.mark.simulation


TWO_GPUS = Shape(gpu=2 * UNITS)


@pytest.fixture
def queue(tmp_path):
    return Queue(tmp_path)


def work(name, arrives_h, lasts_h, kind="command", **options):
    """Return a workload of the user with whose name `name` starts."""
    return Workload(name, name[:3], arrives_h * HOUR_S, lasts_h * HOUR_S, kind, **options)


def simulate(workloads, nodes, gpus, policy=None, days=14, **settings):
    """Return the finished runs by name."""
    settings = Cluster(0.0, make_gpu_nodes(nodes, gpus), (), {"ann": 1.0}, **settings)
    cluster = SimulatedCluster(settings, policy or Goodput(), workloads)
    cluster.run(days * DAY_S, HOUR_S)
    return {run.workload.name: run for run in cluster.finished}


@pytest.mark.parametrize("policy", POLICIES)
def test_queued_commands_start_once(queue, policy):
    team = SimulatedTeam(queue, [2], [work(f"{user}{n}", n, 30) for n in range(2) for user in ("ann", "ben")], policy)
    team.play(7 * DAY_S, 4 * HOUR_S)
    assert {*team.count_starts().values()} == {1}
    assert max(team.ends_s.values()) == 60 * HOUR_S + 240


@pytest.mark.parametrize("kind", ["task", "resuming command"])
@pytest.mark.parametrize("lasts_h", [3, 40])
def test_equal_runs_of_one_submission_end_as_soon_as_under_fifo(kind, lasts_h):
    workloads = [work(f"ann{number}", 0, lasts_h, kind) for number in range(6)]
    ours, fifo = (simulate(workloads, 1, 2, POLICIES[name]()) for name in ("goodput", "fifo"))
    assert [run.now_s for run in ours.values()] == [run.now_s for run in fifo.values()]


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize(
    ("kind", "save_every_s", "lost_s"), [("task", 1, 140), ("resuming command", 1, 140), ("command", 600, 620)]
)
def test_the_books_show_what_a_preemption_lost(queue, kind, save_every_s, lost_s, fails_over):
    """The start takes 120 s and the stop 20 s. The plain command has 480 s of unsaved work."""
    workloads = [work("ann", 0, 9, kind, save_every_s=save_every_s, stop_s=20), work("ben", 4, 1)]
    team = SimulatedTeam(queue, [1], workloads)
    team.play(4 * HOUR_S + 10)
    assert queue.get("ann").status == "stopping"
    if fails_over:
        team.fail_over()
    team.play(5 * HOUR_S)
    ledger = queue.get("ann").ledger
    assert (ledger.lost, ledger.charged, team.runs["ann"].lost) == pytest.approx([lost_s] * 3)
    assert "ben" in ledger.cause
    assert ledger.rates == ({1: 1.0} if kind == "task" else {})
    team.play(DAY_S)
    assert team.count_starts() == {"ann": 2, "ben": 1}
    assert sum_usage_h(queue, [], 0, 2 * EPOCH_S)[Consumer("ann", "ann", LOST["GPU"])] == pytest.approx(lost_s / 3600)
    assert all(logged.decision.recompute() == logged.decision.placed for logged in DecisionLog(queue).iter_all())
    simulated_s = {name: run.now_s for name, run in simulate(workloads, 1, 1).items()}
    assert simulated_s == pytest.approx(team.ends_s, abs=120), "the simulated cluster decides only once a minute"


@pytest.mark.parametrize("policy", ["goodput", "fifo", "las"])
def test_a_higher_priority_takes_the_victims_that_lose_least(queue, policy):
    low = [work("ann-task", 0, 20, "task"), work("ann-old", 1, 20), work("ann-new", 4, 20), work("ben-waits", 5, 1)]
    team = SimulatedTeam(queue, [3], [*low, work("eve", 5, 1, least=2, priority=1)], policy)
    team.play(5.5 * HOUR_S)
    assert {entry.run for entry in queue.list_allocated()} == {"ann-old", "eve"}
    assert [(queue.get(name).ledger.lost, queue.get(name).ledger.charged) for name in ("ann-task", "ann-new")] == [
        (120, 0),
        (HOUR_S, 0),
    ]


@pytest.mark.parametrize(("trial_h", "is_shrunk"), [(0.1, True), (6, False)])
def test_a_search_gives_up_a_worker_only_if_it_can_afford_the_trial(queue, trial_h, is_shrunk):
    team = SimulatedTeam(
        queue, [4], [work("ann", 0, 99, "search", most=4, save_every_s=trial_h * HOUR_S), work("ben", 5, 9)]
    )
    team.play(5.5 * HOUR_S)
    assert team.runs["ben"].workers == is_shrunk
    team.play(6.5 * HOUR_S, 600)
    assert (team.runs["ann"].workers, team.runs["ben"].workers) == (3, 1)
    assert queue.get("ann").ledger.lost == pytest.approx(team.runs["ann"].lost)


@pytest.mark.parametrize("reclaims", [False, True])
def test_an_operator_may_let_a_share_be_reclaimed_once_per_run(queue, reclaims):
    save_setting(queue, TeamPolicy(reclaim_shares=reclaims))
    anns = [work("ann0", 0, 9), work("ann1", 0.5, 9)]
    team = SimulatedTeam(queue, [2], [*anns, *(work(f"ben{hour}", hour, 0.2) for hour in (1, 2, 3))])
    team.play(DAY_S)
    assert [team.count_starts()[name] for name in ("ann0", "ann1")] == [1 + reclaims] * 2
    assert [team.runs[f"ben{hour}"].waits_s == [0] for hour in (1, 2, 3)] == [reclaims, reclaims, False]


@pytest.mark.parametrize("policy", ["goodput", "fifo"])
def test_shares_remember_usage_across_a_failover(queue, policy):
    team = SimulatedTeam(queue, [1], [work("ann0", 0, 10), work("ann1", 1, 1), work("ben", 2, 1)], policy)
    team.play(10 * HOUR_S)
    team.fail_over()
    team.play(DAY_S)
    assert [*team.ends_s] == ["ann0", "ben", "ann1"]


def test_reserved_nodes_take_only_cheap_work_and_the_others_go_on(queue):
    long = [work(f"ben-{node}", 0, 30, shape=Shape(gpu=3 * UNITS)) for node in range(2)]
    late = [work("eve0", 14, 40), work("eve1", 15, 40), work("eve-task", 16, 40, "task")]
    team = SimulatedTeam(queue, [4, 4], [*long, work("ann", 1, 2, shape=Shape(gpu=4 * UNITS)), *late])
    team.play(14.5 * HOUR_S)
    team.fail_over()
    team.play(17 * HOUR_S)
    assert [team.runs[name].workers for name in ("eve0", "eve1", "eve-task")] == [1, 0, 1]
    team.play(31 * HOUR_S)
    assert team.runs["ann"].waits_s == [29 * HOUR_S + 120]


def test_an_overdue_run_keeps_its_turn_through_a_failover_while_its_victim_stops(queue):
    bens = [work("ben0", 0, 50, "task", stop_s=20), work("ben1", 13.001, 50)]
    team = SimulatedTeam(queue, [2], [*bens, work("ann", 1, 2, shape=TWO_GPUS)])
    for until_s in (HOUR_S, 13 * HOUR_S):
        team.play(until_s)
    assert queue.get("ben0").status == "stopping"
    team.fail_over()
    team.play(14 * HOUR_S)
    assert team.runs["ann"].waits_s == [12 * HOUR_S + 20]


def test_a_reservation_moves_on_from_a_run_that_never_ends():
    stream = [work(f"ben{number}", number, 2.9) for number in range(100)]
    for endless in (work("eve", 0, 1e4), work("eve", 1.5, 1e4)):
        assert "ann" in simulate([endless, *stream, work("ann", 4, 1, shape=TWO_GPUS)], 2, 2, days=2)


def test_small_runs_do_not_keep_a_large_one_out_of_their_users_quota():
    stream = [work(f"ann{number}", 2 * number, 3) for number in range(30)]
    assert "ann" in simulate([*stream, work("ann", 1, 1, least=2)], 1, 8, days=1, gpu_quotas={"ann": 2 * UNITS})


def test_a_reservation_does_not_block_the_run_that_a_script_on_its_node_waits_for():
    one = Shape(gpu=UNITS)
    runs = [
        Run("script", "ann", 0, one, (1,), slots=(Slot("0"),)),
        Run("large", "ben", 0, TWO_GPUS, (1,)),
        Run("child", "ann", DAY_S, one, (1,), parent="script"),
    ]
    plan = decide(Cluster(DAY_S, make_gpu_nodes(1, 2), runs), Goodput())
    assert (plan.slots.keys(), plan.reserved.keys()) == ({"script", "child"}, {"large"})


@pytest.mark.parametrize("policy", [Goodput(), NewestFirst()], ids=["goodput", "newest first"])
@pytest.mark.parametrize(
    "trouble",
    [{"loads_checkpoints": False}, {"stop_s": 1800}, {"start_s": 1200, "kind": "task"}],
    ids=["does not resume", "ignores SIGTERM", "loads slowly"],
)
def test_a_troublesome_run_and_the_others_end(policy, trouble):
    stream = [work(f"ben{hour}", hour, 0.1) for hour in range(1, 72)]
    finished = simulate([replace(work("ann", 0, 12, "resuming command"), **trouble), *stream], 1, 1, policy)
    assert len(finished) == 72
    assert len(finished["ann"].waits_s) > 1
    assert finished["ann"].now_s < 60 * HOUR_S, "it ends while the others still arrive"


def test_a_backlog_of_2000_runs_does_not_hold_up_other_users():
    backlog = [work(f"ann{number}", 0, 5 + number % 3) for number in range(2000)]
    finished = simulate([*backlog, work("ben", 20, 1), work("eve", 20, 1, least=4)], 1, 4, days=2)
    assert finished["ben"].waits_s[0] < 7 * HOUR_S
    assert finished["eve"].waits_s[0] < (12 + 2 * 7) * HOUR_S


@pytest.mark.parametrize("jump_s", [30 * DAY_S, -30 * DAY_S])
def test_a_jump_of_the_clock_changes_nothing(tmp_path, jump_s):
    stream = [work(f"ben{number}", 4 * number, 5) for number in range(6)]
    outcomes = []
    for shift_s in (0, jump_s):
        team = SimulatedTeam(Queue(tmp_path / str(shift_s)), [2], [*stream, work("ann", 1, 2, "task", least=2)])
        team.play(6 * HOUR_S)
        team.offset_s += shift_s
        team.play(2 * DAY_S)
        outcomes.append((team.ends_s, [entry.served_s for entry in team.queue.list_all()]))
    assert outcomes[0] == outcomes[1]
    assert team.ends_s["ann"] < 20 * HOUR_S
