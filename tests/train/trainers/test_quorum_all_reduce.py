"""Members that are threads agree over real gloo groups on the gradients of a step, without a task or an engine."""

from contextlib import suppress
from threading import Event, Thread

import pytest
import torch
from torch import nn

from ripieno._shared.ballots import Rule
from ripieno.trainers.errors import BackwardTimeout, ReplicasDiffer
from ripieno.trainers.gradient_exchange import process_group
from ripieno.trainers.gradient_exchange.backward_overlap import LocalGradient
from ripieno.trainers.gradient_exchange.gradient_averaging import average
from ripieno.trainers.gradient_exchange.process_group import Group
from ripieno.trainers.gradient_exchange.quorum_all_reduce import QuorumAllReduce
from ripieno.trainers.weights.flat_parameter_layout import Layout
from tests.train.trainers.test_all_reduce import CPU, on_members

MODULE = nn.Linear(3, 1, bias=False)
MODULE.register_buffer("cache", torch.zeros(1))
LAYOUT = Layout.from_module(MODULE)


def take_step(group, rule, fault, *, is_retry=False, checksum=None, hang_s=60.0, **options):
    """Rank r has the gradient 3r, and the last rank has the fault. Return the counted ranks and their mean."""
    votes, gradient, over, means = QuorumAllReduce(group), LocalGradient(1), Event(), []
    fault = fault if group.rank == group.size - 1 else ""
    votes.checksum, votes.hang_s = checksum, hang_s
    gradient.timeout_s = 0.02 if fault in ("hung backward", "slow backward") else None

    def run_stage(stage):
        over.wait({f"hung {stage}": 60, f"slow {stage}": 0.2}.get(fault, 0))
        if fault == f"failing {stage}":
            gradient.fail(error := ArithmeticError())
            raise error

    def compute():
        run_stage("forward")
        votes.announce(own, {"loss": 1.0}, gradient)
        over.wait(0.05 * bool(fault))
        run_stage("backward")
        gradient.finish([torch.full((3,), 3.0 * group.rank)], {"buffer.cache": torch.ones(2)})
        return {}

    def run():
        with suppress(ArithmeticError):
            votes.run(own, compute)

    def sum_counted(counted):
        held, ones = {at: gradient for at, (rank, _) in enumerate(counted) if rank == group.rank}, [1.0] * len(counted)
        means.append(average(LAYOUT, LAYOUT.flatten_state(MODULE.state_dict()), held, ones, ones, group))

    votes.open_step(1)
    own = votes.add(group.rank, is_retry=is_retry)
    (thread := Thread(target=run)).start()
    try:
        counted = votes.reduce(rule, group.size, sum_counted, **options)
    finally:
        over.set()
        thread.join()
    return [rank for rank, _ in counted], means[-1].gradient.tolist(), votes.stopping


@pytest.mark.parametrize(
    ("rule", "fault", "options", "counted"),
    [
        (Rule(3), "slow forward", {}, 3),
        (Rule(2), "hung forward", {}, 2),
        (Rule(2, backups=frozenset({2})), "hung forward", {}, 2),
        (Rule(3, 0.02, at_least=2), "hung forward", {}, 2),
        (Rule(2, 0.0), "slow forward", {"is_retry": True}, 3),
        (Rule(2, awaits_retries=False), "hung forward", {"is_retry": True}, 2),
        (Rule(3), "hung backward", {}, 2),
        (Rule(3), "slow backward", {"skips_stalled": False}, 3),
        (Rule(3), "failing forward", {}, 2),
        (Rule(3), "failing backward", {}, 2),
    ],
)
@pytest.mark.slow
def test_all_members_count_the_same_gradients(rule, fault, options, counted):
    expected = list(range(counted)), pytest.approx([1.5 * (counted - 1)] * 3), fault.startswith("failing")
    assert list(on_members(3, lambda group: take_step(group, rule, fault, **options))) == [expected] * 3


def test_members_with_different_rules_still_agree():
    results = on_members(3, lambda group: take_step(group, Rule(3 - group.rank), "slow forward"))
    assert [counted for counted, _, _ in results] == [[0, 1, 2]] * 3


def test_different_weights_stop_every_member():
    def member(group):
        with pytest.raises(ReplicasDiffer):
            take_step(group, Rule(3), "", checksum=[None, 1.0, 2.0][group.rank])

    on_members(3, member)


def test_a_pass_that_hangs_has_a_time_limit():
    with pytest.raises(BackwardTimeout):
        take_step(Group(CPU), Rule(1, 0.0), "hung forward", hang_s=0.05)


@pytest.mark.parametrize(("size", "one_hop"), [(3, 16), (2, 1), (5, 1), (8, 1)])
def test_messages_of_any_length_are_gathered_in_order_of_rank(monkeypatch, size, one_hop):
    monkeypatch.setattr(process_group, "ONE_HOP_MEMBERS", one_hop)
    rounds = [[bytes([rank]) * rank * length for rank in range(size)] for length in (0, 3, 504, 505)]
    assert list(on_members(size, lambda group: [group.gather(sent[group.rank]) for sent in rounds])) == [rounds] * size
