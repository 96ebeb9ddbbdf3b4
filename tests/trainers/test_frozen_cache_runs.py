"""The cache of frozen blocks in whole runs and with pretrained models."""

import logging
import tempfile
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import ripieno
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import SpecInvalid
from tests.support import frozen_pretrained_tasks
from tests.support.digits_runs import open_inline_pool
from tests.support.soak_marks import soak_only
from tests.train.test_collective_processes import replay, require_replay
from tests.trainers.test_frozen_cache import list_refusals, make_context, require_plain_result, skipped  # noqa: F401

pytestmark = pytest.mark.integration

LOOP = {"batch_size": 8, "optimizer": {"name": "sgd", "lr": 0.05}}
VERBS = {
    "train": {"workers": 2, "quorum": "full", "epochs": 3, **LOOP},
    "search": {"workers": 2, "method": "grid", "epochs": 2, "space": {"optimizer.lr": {"choice": [0.1, 0.01]}}},
    "federate": {"workers": 2, "clients": 2, "rounds": 3, "aggregation": "fedavg", "local": LOOP},
}


def make_spec(state, verb, kind="plain", **options):
    task = {"task": "tests.support.frozen_block_tasks:Texts", "task_args": {"kind": kind}}
    return {**task, "state": str(state), "tracking": {"enabled": False}, verb: VERBS[verb], **options}


@pytest.mark.usefixtures("accepts_chance")
@pytest.mark.parametrize("verb", VERBS)
@pytest.mark.parametrize("kind", ["plain", *soak_only("dropout", "BatchNorm", "skip connection", "pooled padding")])
def test_a_run_has_the_plain_result_and_replays_exactly(tmp_path, skipped, verb, kind):  # noqa: F811
    plain = start(check(make_spec(tmp_path, verb, kind, cache_frozen=False)), open_pool=open_inline_pool)
    assert not skipped
    cached = start(check(make_spec(tmp_path, verb, kind, cache_frozen=True)), open_pool=open_inline_pool)
    assert len(skipped) > 12 or kind != "plain"
    torch.testing.assert_close(load_file(cached.model_file), load_file(plain.model_file), rtol=0, atol=1e-5)
    require_replay(cached)


VARIED = {"task_args.scale": {"choice": [1.0, 2.0]}}
OPTIONS = {
    "task_args": ("search", {"space": VARIED}, {}),
    "folds": ("search", {"folds": 2}, {}),
    "learned_step": ("federate", {"aggregation": "learned_step"}, {}),
    "personal": ("federate", {"personal": ["head.bias"]}, {}),
    "flipped labels": ("federate", {}, {"inject": {"malicious": {"share": 0.5}}}),
    "sparse": ("train", {}, {"sparse": {"density": 0.5, "every": 2}}),
    "loader processes": ("train", {}, {"loader": {"num_workers": 1}}),
    "single samples": ("train", {"micro_batch_size": 1}, {}),
    "local steps": ("train", {"local_steps": 2}, {}),
    "bfloat16": ("train", {"precision": "bfloat16"}, {"evaluation_precision": "bfloat16"}),
    "float16": ("train", {"precision": "float16"}, {}),
}


@pytest.mark.usefixtures("accepts_chance")
@pytest.mark.parametrize("name", [*[*OPTIONS][:3], *soak_only(*[*OPTIONS][3:])])
def test_an_option_has_the_plain_result_and_replays_exactly(tmp_path, skipped, name):  # noqa: F811
    verb, section, options = OPTIONS[name]
    task = {
        "task": "tests.support.frozen_user_tasks:Program",
        "task_args": {"kind": "Tokens" if verb == "train" else "Probe", "held_out": 32},
    }
    spec = {**make_spec(tmp_path, verb), **task, verb: {**VERBS[verb], **section}, **options}
    plain, cached = (start(check({**spec, "cache_frozen": on}), open_pool=open_inline_pool) for on in (False, True))
    assert len(skipped) > 12
    tolerance = 1e-2 if "precision" in section else 1e-5
    torch.testing.assert_close(load_file(cached.model_file), load_file(plain.model_file), rtol=0, atol=tolerance)
    require_replay(cached)


@pytest.mark.usefixtures("accepts_chance")
def test_worker_processes_replay_exactly_and_leave_no_store(tmp_path):
    before = set(Path(tempfile.gettempdir()).glob("*/frozen-outputs.db"))
    ripieno.run(make_spec(tmp_path, "search", cache_frozen=True))
    assert replay(next(tmp_path.glob("r-*"))).same
    assert set(Path(tempfile.gettempdir()).glob("*/frozen-outputs.db")) <= before


@pytest.mark.parametrize(("kind", "told"), [("plain", "blocks.2"), ("own generator", "generator")])
def test_the_dry_run_tells_what_is_shared(tmp_path, caplog, kind, told):
    with caplog.at_level(logging.WARNING):
        check(make_spec(tmp_path, "search", kind, cache_frozen=True))
    assert sum(told in record.getMessage() for record in caplog.records) == 2


def test_a_cache_that_cannot_be_used_is_rejected_by_name(tmp_path):
    spec = make_spec(tmp_path, "train", cache_frozen=True)
    with pytest.raises(SpecInvalid, match=r"cache_frozen.*train\.trainer"):
        check({**spec, "train": {**VERBS["train"], "trainer": "fsdp"}})


@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize(
    ("name", "last", "trains_on_it"),
    [
        ("TopBlock", "bert.encoder.layer.4", True),
        ("WithDropout", "bert.encoder.layer.4", False),
        ("Dino", "dinov2.encoder.layer.10", True),
        pytest.param("HeadOnly", "distilbert", True, marks=pytest.mark.soak),
        pytest.param("Adapted", "base_model.model.model.layers.25", True, marks=pytest.mark.soak),
        pytest.param("Gpt2", "transformer.h.4", True, marks=pytest.mark.soak),
        pytest.param("ResNet", "resnet.pooler", True, marks=pytest.mark.soak),
    ],
)
def test_pretrained_models_train_as_in_a_plain_loop(skipped, name, last, trains_on_it):  # noqa: F811
    task = getattr(frozen_pretrained_tasks, name)
    context = make_context(task(), is_forced=False, epochs=100)
    require_plain_result(context, task(), epochs=2, tolerance=1e-4)
    assert [why is None for why in list_refusals(context)] == [trains_on_it, True], list_refusals(context)
    assert {blocks.split()[-1] for blocks in skipped} == {last}
    assert len(skipped) >= (8 if trains_on_it else 2)
