"""`train.rebatch`. The oracle is the same run without it."""

import pytest
import torch
from safetensors.torch import load_file

import ripieno
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.trainers import Context, load_task, run_kind
from ripieno.trainers.distributed.rank_collectives import Ranks
from ripieno.trainers.training.batch_cutting import split_plainly
from ripieno.trainers.training.rebatch_choice import prepare_run_cutter
from tests.support.digits_runs import open_inline_pool
from tests.train.test_collective_processes import Workers, require_replay

pytestmark = pytest.mark.integration


def make_spec(state, task="Tagging", **train):
    return {
        "task": task if ":" in task else f"tests.support.uneven_text_tasks:{task}",
        "state": str(state),
        "tracking": {"enabled": False},
        "train": {"workers": 1, "epochs": 1, "batch_size": 16, "rebatch": True, **train},
    }


def make_context(state, task="Tagging", **train):
    spec = check(make_spec(state, task, **train))
    return Context(load_task(spec.task, compute=spec.compute), spec.seed)


def run_inline(state, task="Tagging", **train):
    return start(check(make_spec(state, task, **train)), open_pool=open_inline_pool)


def require_only_other_rounding(outcome, plain):
    assert outcome.model_file, outcome.reason
    torch.testing.assert_close(load_file(outcome.model_file), load_file(plain.model_file), rtol=0, atol=1e-5)
    assert outcome.weights_sha256 != plain.weights_sha256


@pytest.mark.parametrize(
    ("task", "train"),
    [
        ("Tagging", {}),
        pytest.param("Tagging", {"micro_batch_size": 2, "local_steps": 2}, marks=pytest.mark.soak),
        pytest.param("ShortUnlabeled", {}, marks=pytest.mark.soak),
        pytest.param("WrongCosts", {}, marks=pytest.mark.soak),
    ],
)
def test_the_weights_are_the_plain_runs(tmp_path, task, train):
    outcome = run_inline(tmp_path, task, **train)
    require_only_other_rounding(outcome, run_inline(tmp_path, task, **train, rebatch=False))
    require_replay(outcome)


def test_a_continued_run_equals_one_long_run(tmp_path):
    whole = run_inline(tmp_path / "whole", epochs=2)
    first = run_inline(tmp_path / "parts")
    second = run_inline(tmp_path / "parts", epochs=2, continues="last")
    assert first.rounds + second.rounds == whole.rounds
    assert second.weights_sha256 == whole.weights_sha256 != first.weights_sha256


@pytest.mark.parametrize("size", [1, 2, 5])
@pytest.mark.parametrize("micro_batch_size", [None, 2])
def test_passes_have_less_padding_and_are_no_larger(tmp_path, size, micro_batch_size):
    context = make_context(tmp_path)
    ranks = Ranks(0, size, context.device, size)
    saved = 0
    for block in context.order(0).split(32):  # the last has three samples
        plain = split_plainly(block, micro_batch_size, ranks)
        cut = prepare_run_cutter(context).cut(plain)
        before = [context.batch("train", part).numel() for own in plain for part in own if len(part)]
        after = [context.batch("train", part).numel() for own in cut for part in own if len(part)]
        assert sorted(torch.cat([part for own in cut for part in own])) == sorted(block)
        assert list(map(len, cut)) == [len(cut[0])] * size
        assert max(after) <= max(before)
        saved += sum(before) - sum(after)
    assert saved > 0


@pytest.mark.parametrize(
    ("task", "cause"),
    [
        ("TokenMean", "Weighted"),
        ("Contrastive", "negatives"),
        ("Normalized", "BatchNorm"),
        ("FixedLength", "Task.collate"),
        ("Squeezing", "IndexError"),
    ],
)
def test_a_new_run_is_refused_and_a_stored_one_keeps_plain_batches(tmp_path, caplog, task, cause):
    with pytest.raises(SpecInvalid, match=rf"(?s)train\.rebatch.*{cause}"):
        check(make_spec(tmp_path, task))
    stored = Spec.model_validate(make_spec(tmp_path, task))
    assert prepare_run_cutter(Context(load_task(stored.task, compute=stored.compute), stored.seed)) is None
    assert cause in caplog.text


def test_the_check_allows_dropout_and_leaves_no_trace(tmp_path):
    model = {"dropout": 0.5}
    context = make_context(tmp_path, model=model)
    inputs = {"weights": context.model(model).weights()}
    params = {"epoch": 1, "block": 2, "batch_size": 16, "model": model}
    with_check = run_kind("gradient", inputs, params, context)
    torch.testing.assert_close(run_kind("gradient", inputs, params, context), with_check, rtol=0, atol=0)
    assert prepare_run_cutter(context) is not None


@pytest.mark.parametrize(
    ("task", "options", "cause"),
    [("Costless", {}, "sample_costs"), ("Tagging", {"compile": {"dynamic": False}}, "compile.dynamic")],
)
def test_what_cannot_be_rebatched_is_refused(tmp_path, task, options, cause):
    with pytest.raises(SpecInvalid, match=cause):
        check(make_spec(tmp_path, task) | options)


@pytest.mark.soak
def test_balanced_workers_that_load_ahead_give_the_bits_of_one(tmp_path):
    spec = make_spec(tmp_path, workers=2, balance=True, gradients_per_round=3) | {"loader": {"num_workers": 1}}
    outcome = start(check(spec), open_pool=Workers().open_pool)
    require_replay(outcome)
    alone = run_inline(tmp_path, gradients_per_round=3, exchange="collective")
    assert outcome.weights_sha256 == alone.weights_sha256


@pytest.mark.soak
@pytest.mark.parametrize("trainer", ["fsdp", "ddp", {"deepspeed": {"stage": 2}}, {"deepspeed": {"stage": 3}}], ids=str)
def test_the_ranks_of_a_worker_get_the_plain_weights(tmp_path, trainer):
    spec = make_spec(tmp_path, "ShortUnlabeled", trainer=trainer, micro_batch_size=2)
    outcome = ripieno.run(spec | {"resources": {"per_worker": {"cpu": 2}}})
    require_only_other_rounding(outcome, run_inline(tmp_path, "ShortUnlabeled", rebatch=False))
    assert any("padding goes" in log.read_text() for log in tmp_path.rglob("output.log"))
