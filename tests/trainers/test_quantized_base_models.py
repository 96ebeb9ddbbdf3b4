"""Adapters train on 4-bit and int8 bases, with the real bitsandbytes and torchao."""

import json
from contextlib import closing
from dataclasses import asdict
from importlib.util import find_spec

import pytest
import torch

import ripieno
from ripieno.cluster.forkserver import FORK_SERVER_ENV
from ripieno.cluster.shared_memory import SharedFolder
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runtime.workers.multi_rank_worker import Gang
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import Context, Split, run_kind, unflatten
from ripieno.trainers.model_compression.method_interface import CompressionInvalid
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS
from tests.support.compression_model import MODEL, compress_digits, measure_distortion, run_operation, train_digits
from tests.support.digits_runs import open_inline_pool
from tests.support.digits_task import Digits
from tests.support.fork_server import get_fork_server
from tests.support.quantized_task import FORMATS, Quantized
from tests.trainers.zoo.test_gangs import ENGINES, Pair

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(not all(map(find_spec, ("bitsandbytes", "torchao"))), reason="pip install '.[quantization]'"),
]

TASK = "tests.support.quantized_task:Quantized"
BATCH = {"epoch": 0, "block": 0, "batch_size": 8}


def compute_plain_gradient(quantization, seed):
    """Return the gradient of the first batch of a run with seed 0, on a model that is built with `seed`."""
    context = Context(Quantized(), 0)
    batch = context.batch(Split.TRAIN, context.order(0)[:8])
    torch.manual_seed(seed)
    model = Quantized().model(quantization).to("cpu")
    context.task.loss(model, batch).backward()
    return torch.cat([one.grad.reshape(-1) for one in model.parameters() if one.requires_grad])


@pytest.mark.parametrize("quantization", FORMATS)
def test_gradients_match_the_plain_loop_when_the_base_changes(quantization):
    context, model = Context(Quantized(), 0), {"quantization": quantization}
    for seed in (0, 1, 0):
        inputs = {"weights": context.with_seed(seed).new_model(model).weights()}
        gradient = run_kind("gradient", inputs, {"model": model, **BATCH}, context)[0]["gradient"]
        assert torch.equal(gradient[PARAMETERS], compute_plain_gradient(quantization, seed))
        run_kind("evaluate", inputs, {"model": model, "split": "test", "start": 0, "count": 8}, context)


@pytest.mark.parametrize("quantization", FORMATS)
def test_a_run_learns_and_its_file_scores_what_it_reported(tmp_path, quantization):
    train = {"workers": 1, "epochs": 1, "batch_size": 64, "optimizer": {"name": "adamw", "lr": 0.02}}
    spec = {"task": TASK, "train": {**train, "model": {"quantization": quantization}}, "state": str(tmp_path)}
    outcome = start(Spec.model_validate({**spec, "tracking": {"enabled": False}}), open_pool=open_inline_pool)
    assert outcome.outcome == "done", outcome.reason
    torch.manual_seed(99)  # the base must come from the file
    model, context = ripieno.load(outcome.run, state=tmp_path), Context(Quantized(), 0)
    with torch.no_grad():
        loss = context.task.loss(model, context.batch(Split.TEST, torch.arange(context.samples(Split.TEST))))
    assert float(loss) == pytest.approx(outcome.metrics["test_loss"], rel=1e-4)
    assert loss < 1.5


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with (
        pytest.MonkeyPatch.context() as patch,
        closing(SharedFolder(tmp_path_factory.mktemp("gang") / "values", create=True)) as folder,
    ):
        patch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))
        pair = Pair(folder)
        with closing(gang := Gang(TaskSettings(TASK, 0, ranks=2), folder.path)):
            pair.gang = gang
            yield pair


@pytest.mark.parametrize("engine", ["fsdp", *(pytest.param(one, marks=pytest.mark.soak) for one in list(ENGINES)[::2])])
@pytest.mark.parametrize("quantization", ["nf4", "llm int8", "torchao int8"])
def test_gangs_train_adapters_on_a_replicated_base(pair, engine, quantization):
    model = {"quantization": quantization}
    for seed in (0, 1):
        inputs = {"weights": Context(Quantized(), 0).with_seed(seed).new_model(model).weights()}
        gradient = pair.execute("gradient", inputs, model=model, trainer=ENGINES[engine], **BATCH)["gradient"]
        torch.testing.assert_close(gradient[PARAMETERS], compute_plain_gradient(quantization, seed))


@pytest.mark.parametrize(("bits", "group_size"), [(8, 0), (4, 16), (2, 32)])
def test_compress_quantizes_to_the_weights_of_torchaos_own_config(bits, group_size):
    from torchao.quantization import IntxWeightOnlyConfig, PerAxis, PerGroup, quantize_

    layout = Context(Digits(), 0).model(MODEL).layout
    expected = unflatten(Digits().model(**MODEL), train_digits())
    granularity = PerGroup(group_size) if group_size else PerAxis(0)
    quantize_(expected, IntxWeightOnlyConfig(weight_dtype=getattr(torch, f"int{bits}"), granularity=granularity))
    outputs, sizes = run_operation({"quantize": {"bits": bits, "group_size": group_size}})
    found = layout.to_state_dict(outputs["weights"])
    assert all(torch.equal(found[f"{layer}.weight"], expected[layer].weight.dequantize()) for layer in (0, 2))
    assert sizes["size_bytes"] < 64 * 74 * (bits + 32 / (group_size or 64)) / 8 + 900


def test_learned_rounding_improves_on_torchaos_and_stays_within_its_bits():
    nearest, learned = (compress_digits({"quantize": {"bits": 3}, **more}) for more in ({}, {"flexround": {}}))
    assert set(learned.tensors["0.weight"].factors[0].codes.unique().tolist()) <= set(range(-4, 4))
    assert measure_distortion(learned) < 0.7 * measure_distortion(nearest)


def test_a_group_size_that_does_not_fit_names_the_layer():
    with pytest.raises(CompressionInvalid, match=r"0\.weight"):
        run_operation({"quantize": {"group_size": 48}})
