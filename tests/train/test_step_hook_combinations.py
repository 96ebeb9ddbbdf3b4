"""Step hooks together with quorums, weight averages, local steps, merges and aggregation rules."""

import logging
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import save_file

from ripieno.orchestrator.engine.core.messages import RESIDENT, Cause, Work
from ripieno.orchestrator.engine.worker_pools.executor_interface import WorkFailed
from ripieno.orchestrator.runs.preflight.validate_spec import check
from ripieno.orchestrator.spec.validation_errors import SpecInvalid
from ripieno.orchestrator.train.worker.all_reduce_participant import Member
from ripieno.trainers import Context, load_task, run_kind
from ripieno.trainers.aggregation.scaffold import Scaffold
from tests.support.digits_task import Digits
from tests.train.test_step_hooks import ADAMW, DIGITS, FEDERATE, TRAIN, iter_plain_steps, make_spec, run

pytestmark = pytest.mark.integration


LOCAL_STEPS = {**TRAIN, "workers": 2, "local_steps": 2}


class BrieflyZero(Digits):
    """Its bias and a buffer are zero after one step near the end."""

    def model(self):
        model = super().model()
        model.register_buffer("level", torch.ones(2))
        return model

    def after_step(self, model, step):
        model[2].bias.fill_(0 if step.number == 11 else 5)
        model.level.fill_(0 if step.number == 11 else 5)


FLICKERING = f"{__name__}:BrieflyZero"


@pytest.mark.parametrize(
    ("kind", "params"),
    [
        ("gradient", {"epoch": 0, "block": 1, "micro_batch_size": 10}),
        ("local_steps", {"blocks": [[0, 1, 4]], "stop_after": 4, "optimizer": ADAMW}),
    ],
)
@pytest.mark.parametrize("task", [FLICKERING, DIGITS])
def test_a_late_gradient_is_cancelled_only_if_a_hook_waits_for_it(task, kind, params):
    context = Context(load_task(task, compute=make_spec("unused", train=TRAIN).compute), 0)
    values, _ = run_kind("init", {}, {"model": {}, "optimizer": ADAMW}, context)
    member = Member(Mock(interrupted=lambda: False), Mock(), context, values, Mock(), 1.0, lambda work, took_s: 0.0)
    common = {"model": {}, "batch_size": 40, RESIDENT: {"version": 0, "overlap": False}}

    def make_work(work_id, kind, inputs=(), **params):
        return Work(work_id, 1, kind, {name: name for name in inputs}, {**common, **params})

    member._load(make_work(0, "load", values), {"version": 0})
    member.execute(make_work(1, "gradient", epoch=0, block=0))
    loss, passes = context.task.loss, []

    def close_round_during_loss(model, batch):
        if not passes:
            quorum = {"own": [[0, 1]], "weights": [40.0], "samples": [40.0], "dtype": "int32"}
            member._reduce(make_work(3, "reduce"), {"version": 0, "timeout_s": 60, **quorum})
        passes.append(batch)
        return loss(model, batch)

    context.task.loss = close_round_during_loss
    if task == DIGITS:
        member.execute(make_work(2, kind, **params))
        assert len(passes) == 4
    else:
        with pytest.raises(WorkFailed) as raised:
            member.execute(make_work(2, kind, **params))
        assert (raised.value.failure.cause, len(passes)) == (Cause.CANCELLED, 1)


@pytest.mark.parametrize(
    ("options", "warns"),
    [
        ({}, True),
        ({"exchange": "auto"}, True),
        ({"exchange": "central"}, False),
        ({"quorum": "full"}, False),
        ({"quorum": {"static": {"k": 3}}}, False),
    ],
)
def test_the_dry_run_warns_if_a_hook_waits_for_late_workers(tmp_path, caplog, options, warns):
    train = {**TRAIN, "workers": 3, "exchange": "collective", "quorum": {"static": {"k": 2}}, **options}
    with caplog.at_level(logging.WARNING, "ripieno"):
        check(make_spec(tmp_path, FLICKERING, train=train))
    assert ("BrieflyZero.after_step()" in caplog.text and "train.quorum" in caplog.text) == warns


@pytest.mark.parametrize("exchange", ["central", "collective"])
def test_a_weight_that_is_zero_for_one_step_keeps_its_moving_average(tmp_path, exchange):
    train = {**TRAIN, "exchange": exchange, "average": {"ema": {"decay": 0.5}}}
    _, found, _ = run(tmp_path, FLICKERING, name="first", train=train)
    expected = 5 - 5 * 0.5 * 0.5  # step 11 has the share 0.5, which step 12 halves
    assert found["2.bias"].tolist() == [expected] * 10
    assert found["level"].tolist() == [expected] * 2
    _, found, _ = run(tmp_path, FLICKERING, name="cut", train={**train, "epochs": 11 / 12})
    assert not found["2.bias"].any()
    _, found, _ = run(tmp_path, FLICKERING, train={**train, "continues": "cut"})
    assert found["2.bias"].tolist() == [expected] * 10


class LocalCounter(Digits):
    def after_step(self, model, step):
        if step.local:
            self.count = step.number


class OuterMomentum(Digits):
    """Needs the state of Adam in local steps, and that of SGD with momentum in outer steps."""

    def after_step(self, model, step):
        step.state(model[0].weight)["exp_avg" if step.local else "momentum_buffer"].mul_(0.5)


@pytest.mark.parametrize("section", [{"train": LOCAL_STEPS}, {"federate": FEDERATE}], ids=["train", "federate"])
def test_the_dry_run_tries_local_steps(tmp_path, section):
    with pytest.raises(SpecInvalid, match=r"self\.count"):
        check(make_spec(tmp_path, f"{__name__}:LocalCounter", **section))


def test_the_dry_run_gives_each_step_its_own_optimizer(tmp_path):
    task, federate = f"{__name__}:OuterMomentum", {**FEDERATE, "local": {"optimizer": ADAMW}}
    server = {"name": "sgd", "lr": 1.0, "momentum": 0.5}
    check(make_spec(tmp_path, task, federate={**federate, "server_optimizer": server}))
    check(make_spec(tmp_path, task, train=LOCAL_STEPS))
    check(make_spec(tmp_path, f"{__name__}:LocalCounter", train=TRAIN))
    with pytest.raises(SpecInvalid, match="momentum_buffer"):
        check(make_spec(tmp_path, task, federate=federate))


@pytest.mark.parametrize("verb", ["predict", "compress"])
def test_sparse_is_rejected_without_a_stage_that_uses_it(tmp_path, verb):
    with pytest.raises(SpecInvalid, match="Remove sparse"):
        check(make_spec(tmp_path, DIGITS, sparse=True, **{verb: {"workers": 1, "start": "run:earlier"}}))


def test_sparse_is_rejected_in_a_merge_of_dense_sources(tmp_path):
    torch.manual_seed(0)
    model = Digits().model()
    for number in iter_plain_steps(Digits(), model, torch.optim.SGD(model.parameters(), lr=0.01)):
        save_file(model.state_dict(), tmp_path / f"dense{number}.safetensors")
        pruned = {name: tensor * (tensor > 0) for name, tensor in model.state_dict().items()}
        save_file(pruned, tmp_path / f"pruned{number}.safetensors")

    def check_merge(name, **keys):
        sources = [str(tmp_path / f"{name}{number}.safetensors") for number in (11, 12)]
        check(make_spec(tmp_path, DIGITS, merge={"sources": sources, "method": "uniform"}, **keys))

    with pytest.raises(SpecInvalid, match="Remove sparse"):
        check_merge("dense", sparse=True)
    with pytest.raises(SpecInvalid, match=r"sparse\.parameters"):
        check_merge("pruned", sparse={"parameters": ["head.*"]})
    check_merge("pruned", sparse=True)
    check_merge("dense", sparse=True, then=[{"train": TRAIN}])


def test_clients_receive_only_the_state_of_the_rule(tmp_path, monkeypatch):
    received, correct = set(), Scaffold.correct_gradient

    def record(rule, client):
        received.update(client.server)
        return correct(rule, client)

    monkeypatch.setattr(Scaffold, "correct_gradient", record)
    server = {"name": "sgd", "lr": 1.0, "momentum": 0.5}
    federate = {**FEDERATE, "aggregation": "scaffold", "server_optimizer": server}
    outcome, _, rows = run(tmp_path, DIGITS, federate=federate, watch=True)
    assert received == {"parameters"}
    assert rows.get("watch/change_norm/0.weight")[-1] > rows.get("watch/update_norm/0.weight")[-1]
    assert outcome.weights_sha256 == run(tmp_path, DIGITS, federate=federate)[0].weights_sha256
