"""Loader processes, `torch.compile`, precision, activation checkpointing and TF32, in single work items."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from ripieno import Task
from ripieno.trainers import Context, Split, load_task, run_kind
from ripieno.trainers.data.batch_loader import COPIED_BYTES, BatchLoader
from ripieno.trainers.errors import ModelUnsupported
from ripieno.trainers.model_execution_options import CompileOptions, ComputeOptions, LoaderOptions
from ripieno.trainers.models.activation_checkpointing import enable_checkpointing
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.training import flops_and_latency
from ripieno.trainers.training.training_loop_options import TrainOptions
from ripieno.trainers.training.training_step import TrainingStep

AUGMENTED = "tests.support.augmented_task:Augmented"
STEPS = [(epoch, torch.arange(first, first + 10)) for epoch in (0, 1) for first in (0, 10, 20)]


def make_context(num_workers=0, **options):
    compute = ComputeOptions(loader=LoaderOptions(num_workers=num_workers), **options)
    return Context(load_task(AUGMENTED, compute=compute), 3)


def read_steps(context):
    return [context.batch(Split.TRAIN, indices)[0] for indices in context.iter_steps(Split.TRAIN, STEPS)]


def compute_gradient(context):
    weights = run_kind("init", {}, {"model": {}}, context)[0]["weights"]
    params = {"model": {}, "epoch": 0, "block": 1, "batch_size": 16}
    return run_kind("gradient", {"weights": weights}, params, context)[0]["gradient"]


def test_transforms_depend_on_the_epoch_but_not_on_the_loader_processes(tmp_path, monkeypatch):
    expected = read_steps(make_context())
    monkeypatch.setenv("NOTES", str(tmp_path / "notes"))
    torch.testing.assert_close(read_steps(make_context(2)), expected, rtol=0, atol=0)
    assert not torch.equal(expected[0], expected[3])
    assert [line[-1] for line in (tmp_path / "notes").read_text().splitlines()] == ["1"] * 60


def collate_mixed(samples):
    rows = torch.stack([row for (row,) in samples])
    large = rows.sum().expand(COPIED_BYTES).contiguous()
    return {"rows": rows, "view": rows.t()[1:], "half": rows.bfloat16(), "empty": rows[:0].clone(), "large": large}


def test_a_batch_from_a_loader_process_keeps_its_dtypes_views_and_alignment():
    dataset, indices = TensorDataset(torch.arange(30.0).view(10, 3)), torch.arange(2, 7)
    loader = BatchLoader(dataset, collate_mixed, torch.device("cpu"), LoaderOptions(num_workers=1))
    loader.prefetch([(indices, 0)])
    batch = loader.load(indices, 0)
    torch.testing.assert_close(batch, loader.load(indices, 0), rtol=0, atol=0, check_stride=True)
    assert batch["large"].is_shared()
    assert not batch["rows"].is_shared()
    assert batch["view"].data_ptr() - 4 == batch["rows"].data_ptr()
    assert batch["rows"].data_ptr() % 64 == 0


def test_a_killed_loader_process_costs_only_a_warning():
    context = make_context(2)
    context.dataset(Split.TRAIN).fatal = 12
    with pytest.warns(UserWarning, match="BrokenProcessPool"):
        batches = read_steps(context)
    torch.testing.assert_close(batches, read_steps(make_context()), rtol=0, atol=0)


def test_an_error_in_a_loader_process_is_raised_from_the_dataset():
    context = make_context(1)
    with pytest.raises(IndexError) as caught:
        context.batch(Split.TRAIN, next(context.iter_steps(Split.TRAIN, [(0, torch.tensor([500]))])))
    assert caught.traceback[-1].name == "__getitem__"


@pytest.mark.parametrize("blocks", [True, ("0", "1.0"), ("*",)])
def test_activation_checkpointing_changes_neither_gradients_nor_buffers(blocks):
    expected = compute_gradient(make_context())
    torch.testing.assert_close(
        compute_gradient(make_context(activation_checkpointing=blocks)), expected, rtol=0, atol=0
    )


def test_activation_checkpointing_saves_fewer_tensors_also_in_a_copy():
    def count_saved(model):
        saved = []
        with torch.autograd.graph.saved_tensors_hooks(lambda tensor: saved.append(tensor) or tensor, lambda same: same):
            model(torch.randn(8, 6)).sum().backward()
        assert all(parameter.grad is not None for parameter in model.parameters())
        return len(saved)

    model = load_task(AUGMENTED).model()
    plain = count_saved(model)
    enable_checkpointing(model)
    assert count_saved(copy.deepcopy(model)) < plain / 2


@pytest.mark.parametrize("patterns", [(), ("encoder.*",)])
def test_activation_checkpointing_rejects_a_model_without_such_blocks(patterns):
    with pytest.raises(ModelUnsupported, match="activation_checkpointing"):
        enable_checkpointing(nn.Sequential(nn.Linear(2, 2)), patterns)


@pytest.mark.parametrize("factor", [1e-8, 1.0, 1e3])
def test_float16_gradients_neither_underflow_nor_overflow(factor):
    class Scaled(Task):
        model = None

        def data(self, split):
            return batch

        def loss(self, model, batch):
            outputs = model(batch)
            dtypes.append(outputs.dtype)
            return outputs.float().square().mean() * factor

    dtypes, gradients, model, batch = [], [], nn.Linear(4, 3), torch.randn(8, 4)
    for precision in ("float32", "float16"):
        task = Scaled()
        task._compute = ComputeOptions(precision=precision)
        step = TrainingStep(FlatModel(model, batch.device), TrainOptions(), Context(task, 0))
        step.compute_gradient(torch.arange(8))
        gradients.append(model.weight.grad / factor)
    assert dtypes[0] is torch.float32
    assert set(dtypes[1:]) == {torch.float16}
    torch.testing.assert_close(*gradients, rtol=0.02, atol=0.005)


@pytest.mark.parametrize("allowed", [True, False])
def test_tf32_applies_to_matrix_products_and_convolutions(allowed):
    matmul, cudnn = torch.backends.cuda.matmul, torch.backends.cudnn
    before = matmul.allow_tf32, cudnn.allow_tf32
    try:
        make_context(tf32=allowed)
        assert matmul.allow_tf32 is cudnn.allow_tf32 is allowed
    finally:
        matmul.allow_tf32, cudnn.allow_tf32 = before


@pytest.mark.slow
@pytest.mark.parametrize("by_user", [False, True])
def test_counting_flops_does_not_switch_compilation_off(by_user, monkeypatch):
    class Net(nn.Linear):
        def forward(self, inputs):
            return super().forward(inputs) + torch.compiler.is_compiling() * torch.tensor([0.0, 50.0])

    class Compiled(Task):
        def model(self):
            return torch.compile(Net(3, 2), backend="eager") if by_user else Net(3, 2)

        def data(self, split):
            return TensorDataset(torch.ones(8, 3), torch.zeros(8, dtype=torch.int64))

    torch.compiler.reset()
    monkeypatch.setitem(flops_and_latency.PEAK_FLOPS, "cpu", 1e12)
    context = Context(Compiled(), 0)
    context.task._compute = ComputeOptions(compile=None if by_user else CompileOptions(backend="eager"))
    weights = run_kind("init", {}, {"model": {}}, context)[0]["weights"]
    assert run_kind("prepare", {}, {"splits": ["train"], "model": {}, "batch_size": 4}, context)[1]["operations"] > 0
    params = {"model": {}, "epoch": 0, "block": 0, "batch_size": 4}
    assert run_kind("gradient", {"weights": weights}, params, context)[1]["loss"] > 40
