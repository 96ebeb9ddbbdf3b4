"""A deferred forward pass. The oracle is the same code on the real outputs."""

import copy
import io
from collections import Counter

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from ripieno.orchestrator.scripts.introspection.deferred_outputs import Call, Tape, release_real_outputs

LABELS = torch.tensor([0, 2, 1])


class Observer(Counter):
    def note_reading(self):
        self["readings"] += 1

    def note_obstacle(self, reason):
        self["obstacles"] += 1

    def begin_backward(self):
        pass

    def skip_backward(self):
        self["backward"] += 1


class Doubling(torch.autograd.Function):
    @staticmethod
    def forward(context, tensor):
        return 2 * tensor

    @staticmethod
    def backward(context, gradient):
        return 2 * gradient


def make_outputs(kind):
    """Return a model, its output of this kind, and the counts of what has happened."""
    torch.manual_seed(0)
    model = nn.Linear(2, 3)
    inputs = torch.randn(3, 2)
    observer = Observer()
    model.register_forward_hook(lambda *_: observer.update(["passes"]))
    outputs = torch.ones(3, 3, requires_grad=True) * 7 if kind == "deferred" else model(inputs)
    if kind != "plain":
        tape = Tape(observer, inputs.device, is_real=kind == "real")
        outputs = tape.add(Call(model, (inputs,), {}), outputs)
    if kind == "deferred":
        inputs += 1  # the script may reuse its buffer
    return model, outputs, observer


def edit_in_place(outputs):
    view = outputs[0]
    outputs /= 4
    outputs[1] = 5.0
    return view.tolist(), outputs.sum().item()


def edit_labels_later(outputs):
    labels = LABELS.clone()
    loss = cross_entropy(outputs, labels)
    labels.zero_()
    return f"{loss:.6f}"


def add_to_a_total(outputs):
    total = torch.zeros(3)
    total += outputs.detach().mean(0)
    total[0] = outputs.detach().max()
    return total.tolist()


def save_and_load(outputs):
    file = io.BytesIO()
    torch.save(outputs.detach(), file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True).tolist()


def cast_automatically(outputs):
    with torch.autocast("cpu", torch.bfloat16):
        product = outputs @ outputs
    return product.float().tolist()


READINGS = [
    *(edit_in_place, edit_labels_later, add_to_a_total, save_and_load, cast_automatically),
    lambda outputs: (outputs.argmax(1) == LABELS).sum().item(),
    lambda outputs: outputs.topk(2).values.detach().numpy().tolist(),
    lambda outputs: outputs[outputs > 0].shape,
    lambda outputs: len(torch.unique(outputs.detach())),
    lambda outputs: repr(outputs.detach()),
    lambda outputs: bool(outputs.mean() < 1),
    lambda outputs: copy.deepcopy(outputs.detach()).tolist(),
    lambda outputs: [float(row.detach().sum()) for row in outputs],
    lambda outputs: torch.tensor([outputs.detach().sum(), outputs.detach().max()]).tolist(),
    lambda outputs: torch.linalg.inv(outputs).tolist(),
    lambda outputs: Doubling.apply(outputs).tolist(),
]


@pytest.mark.parametrize("read", READINGS)
@pytest.mark.parametrize("kind", ["deferred", "real"])
def test_a_value_that_the_script_reads_is_the_models(kind, read):
    _, outputs, observer = make_outputs(kind)
    assert read(outputs) == read(make_outputs("plain")[1])
    assert observer["passes"] == 1
    assert observer["readings"]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    "read",
    [
        lambda outputs: torch.as_tensor(outputs.data.min(), dtype=torch.float64).item(),
        lambda outputs: torch.tensor(outputs.sum()).item(),
        lambda outputs: torch.zeros(1).new_tensor(outputs.sum()).item(),
        lambda outputs: torch.jit.trace(torch.sum, torch.ones(3, 3))(outputs).item(),
        lambda outputs: torch.compile(lambda tensor: tensor.sum(), backend="eager")(outputs).item(),
    ],
)
@pytest.mark.slow
def test_a_function_that_no_tape_sees_gets_the_models_value_too(read):
    assert read(make_outputs("deferred")[1]) == read(make_outputs("plain")[1])


def test_a_loss_and_its_backward_pass_do_not_run_the_model():
    model, outputs, observer = make_outputs("deferred")
    loss = cross_entropy(outputs.view(-1, outputs.size(-1)).float(), LABELS.to(outputs.device))
    loss /= len(outputs)
    loss = Doubling.apply(loss)
    loss.backward()
    assert observer == {"backward": 1}
    assert model.weight.grad is None


def test_following_real_outputs_leaves_the_gradient_and_the_type_alone():
    gradients = []
    for kind in ("plain", "real"):
        model, outputs, _ = make_outputs(kind)
        loss = cross_entropy(Doubling.apply(outputs), LABELS)
        loss.backward()
        gradients.append(model.weight.grad)
    release_real_outputs()
    assert torch.equal(*gradients)
    assert type(loss) is torch.Tensor


def test_a_gradient_by_a_parameter_comes_from_the_real_graph():
    gradients = []
    for kind in ("plain", "deferred"):
        model, outputs, observer = make_outputs(kind)
        gradients += torch.autograd.grad(cross_entropy(outputs, LABELS), model.weight)
    assert torch.equal(*gradients)
    assert observer["obstacles"]
