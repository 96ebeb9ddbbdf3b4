"""Recast weights give autocast's gradients without keeping its copies."""

from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

from ripieno.trainers.distributed.weight_recasting import recast_weights


class Transposed(nn.Linear):
    def forward(self, inputs):
        return inputs @ self.weight.T[:, 2:]


class Checkpointed(nn.Linear):
    def forward(self, inputs):
        return checkpoint(super().forward, inputs, use_reentrant=False)


class WeightCopies(TorchDispatchMode):
    def __init__(self, model):
        super().__init__()
        self.weights, self.copies = {p.untyped_storage().data_ptr() for p in model.parameters()}, []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        if func is torch.ops.aten._to_copy.default and args[0].untyped_storage().data_ptr() in self.weights:
            self.copies.append(StorageWeakRef(result.untyped_storage()))
        return result


MODELS = {
    "linear": lambda: nn.Linear(8, 8),
    "convolution": lambda: nn.Sequential(nn.Conv1d(3, 4, 2), nn.BatchNorm1d(4)),
    "transformer": lambda: nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0),
    "view": lambda: Transposed(8, 8, bias=False),
    "checkpoint": lambda: Checkpointed(8, 8),
}


@pytest.mark.parametrize("frozen", [False, True])
@pytest.mark.parametrize("name", MODELS)
def test_gradients_equal_those_of_autocast_and_no_cast_is_kept(name, frozen):
    model, inputs, found = MODELS[name]().requires_grad_(not frozen), torch.randn(2, 3, 8, requires_grad=True), []
    for context in (nullcontext, recast_weights):
        with context(), torch.autocast("cpu", torch.bfloat16), WeightCopies(model) as seen:
            loss = model(inputs).float().sin().sum()
            freed = [copy.expired() for copy in seen.copies]
        found.append(torch.autograd.grad(loss, [inputs, *(() if frozen else model.parameters())]))
    torch.testing.assert_close(*found, rtol=0, atol=0)
    assert set(freed) == {True}


def test_a_saved_tensor_that_was_modified_is_still_an_error():
    with recast_weights():
        loss = torch.ones(2, requires_grad=True).exp().add_(1).sum()
    with pytest.raises(RuntimeError, match="inplace"):
        loss.backward()


@pytest.mark.parametrize("change", ["edited", "freed"])
def test_a_cast_that_cannot_be_repeated_is_kept(change):
    weight = nn.Parameter(torch.rand(4))
    inputs = torch.ones(4, dtype=torch.bfloat16, requires_grad=True)
    with recast_weights():
        cast = weight.bfloat16()
        if change == "edited":
            cast.data.mul_(2)
        else:
            weight.untyped_storage().resize_(0)
        loss = (inputs * cast).sum()
    assert torch.equal(torch.autograd.grad(loss, inputs)[0], cast)


@pytest.mark.slow
@pytest.mark.parametrize("has_break", [False, True])
def test_code_that_compiles_itself_is_compiled_and_keeps_its_values(has_break):
    layer = nn.Linear(8, 8)
    inputs = torch.randn(3, 8)
    kernel = torch.compiler.disable(lambda hidden: hidden.tanh()) if has_break else torch.tanh
    graphs = []

    def gate(hidden):
        return hidden.unflatten(1, (2, 4)).flatten(1) * hidden.sigmoid()

    def run(hidden):
        for _ in range(2):
            hidden = kernel(layer(hidden))
            hidden = gate(hidden) + hidden.tanh() * hidden.sigmoid()
        return hidden.float().sum()

    def note_graph(graph, examples):
        graphs.append(graph)
        return graph

    torch.compiler.reset()
    with torch.autocast("cpu", torch.bfloat16, cache_enabled=False):
        right = run(inputs)
    with recast_weights(), torch.autocast("cpu", torch.bfloat16):
        found = torch.compile(run, backend=note_graph, fullgraph=not has_break)(inputs)
    assert graphs
    assert found == right
    torch.testing.assert_close(*(torch.autograd.grad(loss, layer.weight) for loss in (found, right)))
