"""The functional form of every torch.optim optimizer equals the stateful one bit for bit."""

from __future__ import annotations

import subprocess
import sys
from copy import deepcopy
from fnmatch import fnmatchcase
from math import copysign, sqrt
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from ripieno.trainers import Tensors, check_optimizer, decode, encode, fingerprint
from ripieno.trainers.errors import OptimizerInvalid, WeightsMismatch
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.optimizing.elementwise_optimizers import ELEMENTWISE
from ripieno.trainers.optimizing.functional_optimizer import Stepper
from ripieno.trainers.optimizing.optimizer_construction import OPTIMIZERS, UNSUPPORTED, make_optimizer, set_options
from ripieno.trainers.tensors import thread_pools
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, Layout
from tests.support.custom_optimizers import Lion

SUPPORTED = sorted(OPTIMIZERS.keys() - UNSUPPORTED.keys())
OPTIONS: dict[str, list[dict[str, Any]]] = {
    "sgd": [{}, {"momentum": 0.9}, {"momentum": 0.9, "nesterov": True, "weight_decay": 0.01}, {"fused": True}],
    "adam": [{}, {"amsgrad": True, "betas": [0.8, 0.99]}, {"foreach": True}, {"fused": True}],
    "adamw": [{}, {"maximize": True}],
    "rmsprop": [{}, {"centered": True, "momentum": 0.5}],
    "adagrad": [{}, {"initial_accumulator_value": 0.3, "lr_decay": 0.1}],
}


GROUPS: list[dict[str, dict[str, Any]]] = [{}, {"0.*": {"lr": 0.03}}, {"0.weight": {"lr": 0.2}, "1.*": {"lr": 0.01}}]


def model_for(name: str) -> nn.Module:
    """Muon takes matrices only."""
    if name == "muon":
        return nn.Sequential(nn.Linear(3, 5, bias=False), nn.Linear(5, 2, bias=False))
    return nn.Sequential(nn.Conv2d(1, 3, 2), nn.Linear(7, 3), nn.BatchNorm1d(3))


@pytest.mark.parametrize("name", SUPPORTED)
@given(steps=st.integers(1, 5), seed=st.integers(0, 1000), data=st.data())
@pytest.mark.slow
def test_functional_steps_equal_a_stateful_optimizers(name: str, steps: int, seed: int, data: st.DataObject) -> None:
    options = {"lr": 0.1, **data.draw(st.sampled_from(OPTIONS.get(name, [{}])))}
    clip_norm = data.draw(st.sampled_from([None, 0.5]))
    generator = torch.Generator().manual_seed(seed)
    torch.manual_seed(seed)
    live = model_for(name)
    optimizer_class: Any = OPTIMIZERS[name]
    groups = data.draw(st.sampled_from(GROUPS))
    differences = [
        {"params": [parameter], **next((own for match, own in groups.items() if fnmatchcase(called, match)), {})}
        for called, parameter in live.named_parameters()
    ]
    optimizer = optimizer_class(differences, **options)
    flat_model = FlatModel(model_for(name), torch.device("cpu"))
    flat_model.module.load_state_dict(live.state_dict())
    flat = flat_model.weights()[PARAMETERS]
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(thread_pools, "MIN_ELEMENTS_PER_THREAD", 4)
        patched.setattr(thread_pools, "_count_cores", lambda: data.draw(st.integers(1, 3), label="cores"))
        given_groups = [{"match": match, **own} for match, own in groups.items()]
        stepper = Stepper(flat_model.layout, {"name": name, **options, "groups": given_groups})
    state = stepper.make_initial_state()
    for _ in range(steps):
        gradient = torch.randn(len(flat), generator=generator)
        for parameter, part in zip(live.parameters(), flat_model.layout.views(gradient), strict=True):
            parameter.grad = part.clone()
        if clip_norm is not None:
            nn.utils.clip_grad_norm_(live.parameters(), clip_norm)
        optimizer.step()
        before, flat = flat, flat.clone()
        inputs = fingerprint(state), before.clone(), gradient.clone()
        out = {name: torch.full_like(tensor, 7) for name, tensor in state.items()} if state else None
        new_state = stepper.step(flat, gradient, state, clip_norm, out=out)
        assert inputs[0] == fingerprint(state)
        assert torch.equal(inputs[1], before)
        assert clip_norm is not None or torch.equal(inputs[2], gradient)  # the mean may be handed out
        state = decode(b"".join(encode(new_state)))
    assert flat.tolist() == nn.utils.parameters_to_vector(live.parameters()).tolist()


def test_yogi_takes_the_steps_of_its_paper() -> None:
    parameter, mean, square = nn.Parameter(torch.tensor([2.0], dtype=torch.float64)), 0.0, 0.001**2
    optimizer, weight = make_optimizer({"name": "yogi", "lr": 0.5, "betas": [0.8, 0.9]}, [parameter]), 2.0
    for gradient in (3.0, -0.5, 0.1):
        parameter.grad = torch.full_like(parameter, gradient)
        optimizer.step()
        mean = 0.8 * mean + 0.2 * gradient
        square -= 0.1 * copysign(1, square - gradient**2) * gradient**2
        weight -= 0.5 * mean / (sqrt(square) + 0.001)
    assert parameter.item() == pytest.approx(weight, rel=1e-12)


@pytest.mark.parametrize("name", SUPPORTED)
@given(data=st.data())
@pytest.mark.slow
def test_a_parameter_without_a_gradient_is_skipped_as_in_torch(name: str, data: st.DataObject) -> None:
    decay = {} if name == "rprop" else {"weight_decay": 0.1}
    options = {"lr": 0.1, **decay, **({"momentum": 0.9} if name in {"sgd", "rmsprop"} else {})}
    clip_norm = data.draw(st.sampled_from([None, 0.5]))
    torch.manual_seed(0)
    live = nn.Sequential(*(nn.Linear(3, 3, bias=name != "muon") for _ in range(3)))
    optimizer_class: Any = OPTIMIZERS[name]
    optimizer = optimizer_class(live.parameters(), **options)
    parameters = list(live.parameters())
    layout = Layout.from_module(live)
    flat = torch.cat([parameter.detach().reshape(-1) for parameter in parameters])
    numbers = st.sets(st.integers(0, len(parameters) - 1))
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(thread_pools, "MIN_ELEMENTS_PER_THREAD", 4)
        patched.setattr(thread_pools, "_count_cores", lambda: data.draw(st.integers(1, 3), label="cores"))
        stepper = Stepper(layout, {"name": name, **options})
        state = stepper.make_initial_state()
        for number in range(5):
            unused = frozenset(data.draw(numbers, label="unused"))
            gradient = torch.randn(len(flat), generator=torch.Generator().manual_seed(number))
            for index, view in enumerate(layout.views(gradient)):
                parameters[index].grad = None if index in unused else view.clone()
                if index in unused:
                    view.zero_()
            if clip_norm is not None:
                nn.utils.clip_grad_norm_(parameters, clip_norm)
            optimizer.step()
            out = {name: torch.full_like(tensor, 7) for name, tensor in state.items()}
            state = decode(b"".join(encode(stepper.step(flat, gradient, state, clip_norm, out=out, unused=unused))))
    assert flat.tolist() == nn.utils.parameters_to_vector(parameters).tolist()


@pytest.mark.parametrize(
    ("groups", "pattern"),
    [
        ([{"match": "2.*"}], r"'2\.\*'.* 0.weight, 0.bias, 1.weight"),
        ([{"match": "*.bias", "lr": 1}, {"match": "0.*", "lr": 2}], r"0.bias .*'\*.bias' and '0\.\*'.* lr .* 1 and 2"),
    ],
)
def test_an_invalid_parameter_group_is_rejected(groups: list[dict[str, Any]], pattern: str) -> None:
    model = FlatModel(nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)), torch.device("cpu"))
    with pytest.raises(OptimizerInvalid) as refused:
        model.optimizer({"name": "sgd", "lr": 0.1, "groups": groups})
    assert refused.match(pattern)


LION = "tests.support.custom_optimizers:Lion"


@pytest.mark.parametrize("differences", [{"name": "muon", "lr": 0.02, "weight_decay": 0.1}, {"name": LION, "lr": 0.01}])
def test_a_parameter_group_can_have_its_own_optimizer(differences: dict[str, Any]) -> None:
    """They equal two live optimizers, and a schedule changes only their learning rate."""
    torch.manual_seed(0)
    live = nn.Sequential(nn.Linear(3, 5), nn.Linear(5, 2))
    flat_model = FlatModel(deepcopy(live), torch.device("cpu"))
    flat = flat_model.weights()[PARAMETERS]
    settings = {"name": "sgd", "lr": 0.1, "momentum": 0.9, "groups": [{"match": "*.weight", **differences}]}
    own: Any = Lion if differences["name"] == LION else OPTIMIZERS["muon"]
    others = {name: value for name, value in differences.items() if name != "name"}
    plain = [
        torch.optim.SGD([live[0].bias, live[1].bias], lr=0.1, momentum=0.9),
        own([live[0].weight, live[1].weight], **others),
    ]
    stepper = Stepper(flat_model.layout, settings)
    state = stepper.make_initial_state()
    for factor in (1.0, 0.5, 0.25):
        gradient = torch.randn(len(flat))
        for parameter, part in zip(live.parameters(), flat_model.layout.views(gradient), strict=True):
            parameter.grad = part.clone()
        for optimizer, lr in zip(plain, (0.1, differences["lr"]), strict=True):
            optimizer.param_groups[0]["lr"] = lr * factor
            optimizer.step()
        state = stepper.step(flat, gradient, state, options={"lr": 0.1 * factor, "momentum": 0.9})
    assert flat.tolist() == nn.utils.parameters_to_vector(live.parameters()).tolist()


def test_overlapping_groups_combine_their_options() -> None:
    model = FlatModel(nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2)), torch.device("cpu"))
    groups = [{"match": "0.*", "lr": 0.0001}, {"match": "*.bias", "weight_decay": 0}]
    optimizer = model.optimizer({"name": "adamw", "lr": 0.01, "weight_decay": 0.1, "groups": groups})
    options = {
        id(one): (group["lr"], group["weight_decay"]) for group in optimizer.param_groups for one in group["params"]
    }
    expected = [(0.0001, 0.1), (0.0001, 0), (0.01, 0.1), (0.01, 0)]
    assert [options[id(parameter)] for parameter in model.trained.values()] == expected


def test_a_schedule_scales_per_group_learning_rates() -> None:
    model = FlatModel(nn.Linear(2, 2), torch.device("cpu"))
    optimizer = model.optimizer({"name": "sgd", "lr": 0.1, "groups": [{"match": "bias", "lr": 0.2, "momentum": 0.5}]})
    set_options(optimizer, {"lr": 0.05, "momentum": 0.9})
    assert [(group["lr"], group["momentum"]) for group in optimizer.param_groups] == [(0.05, 0.9), (0.1, 0.5)]


def test_a_stepper_keeps_no_state_between_calls() -> None:
    """The engine may redo an old step between two new ones."""
    model = FlatModel(nn.Linear(3, 2), torch.device("cpu"))
    stepper = Stepper(model.layout, {"name": "adam", "lr": 0.1})
    start, gradient = model.weights()[PARAMETERS], torch.ones(8)
    first = start.clone()
    state = stepper.step(first, gradient.clone(), stepper.make_initial_state(), None)
    second = first.clone()
    stepper.step(second, gradient.clone(), state, None)
    again = start.clone()
    assert fingerprint(stepper.step(again, gradient.clone(), stepper.make_initial_state(), None)) == fingerprint(state)
    assert torch.equal(again, first)


@pytest.mark.parametrize("name", SUPPORTED)
def test_optimizer_state_does_not_depend_on_the_number_of_cores(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A run may be resumed on a larger machine."""
    monkeypatch.setattr(thread_pools, "MIN_ELEMENTS_PER_THREAD", 4)
    model = FlatModel(model_for(name), torch.device("cpu"))
    after = []
    for cores in ((1, 3, 1), (3, 1, 2)):
        flat, state = model.weights()[PARAMETERS], None
        for count in cores:
            monkeypatch.setattr(thread_pools, "_count_cores", lambda count=count: count)
            stepper = Stepper(model.layout, {"name": name, "lr": 0.1})
            gradient = torch.linspace(-1, 1, len(flat))
            state = stepper.step(flat, gradient, stepper.make_initial_state() if state is None else state)
        after.append(fingerprint({PARAMETERS: flat, **(state or {})}))
    assert after[0] == after[1]


@pytest.mark.parametrize("name", sorted(ELEMENTWISE))
def test_elementwise_optimizers_step_the_parameters_as_one_tensor(name: str) -> None:
    layers = [nn.Linear(3, 3) for _ in range(4)]
    layers[0].requires_grad_(False)
    model = FlatModel(nn.Sequential(*layers), torch.device("cpu"))
    settings = {"name": name, "lr": 0.1, **({"momentum": 0.9} if name == "sgd" else {})}

    def count_state(state: Tensors) -> dict[str, int]:
        return {key.split(".")[1]: tensor.numel() for key, tensor in state.items() if tensor.dim()}

    whole, split = Stepper(model.layout, settings), Stepper(model.layout, settings)
    state = whole.step(model.weights()[PARAMETERS], torch.ones(36), whole.make_initial_state())
    assert count_state(state) == {"0": 36}
    assert count_state(whole.step(model.weights()[PARAMETERS], torch.ones(36), state)) == {"0": 36}
    state = split.step(model.weights()[PARAMETERS], torch.ones(36), state, unused=frozenset((2, 3)))
    assert count_state(state) == {"0": 12, "2": 12, "4": 12}


def test_the_state_of_another_model_is_refused() -> None:
    stepper = Stepper(FlatModel(nn.Linear(3, 2), torch.device("cpu")).layout, {"name": "sgd", "lr": 0.1})
    with pytest.raises(WeightsMismatch, match=r"state\.3\.momentum_buffer"):
        stepper.step(torch.ones(8), torch.ones(8), {"state.3.momentum_buffer": torch.ones(8)})


def test_a_model_that_is_frozen_altogether_is_refused() -> None:
    model = FlatModel(nn.Linear(2, 2).requires_grad_(False), torch.device("cpu"))
    with pytest.raises(OptimizerInvalid, match="no parameter that requires a gradient"):
        Stepper(model.layout, {"name": "sgd", "lr": 0.1})


@pytest.mark.parametrize("name", [*SUPPORTED, "SGD", "AdamW", LION])
def test_optimizer_names_are_case_insensitive(name: str) -> None:
    check_optimizer({"name": name, "lr": 0.1})


@pytest.mark.parametrize(
    ("given_settings", "pattern"),
    [
        ({"name": "sdg", "lr": 0.1}, "'sdg'.*'sgd'"),
        ({"name": "lbfgs", "lr": 0.1}, "'lbfgs'.*closure"),
        ({"name": "SparseAdam", "lr": 0.1}, "sparse gradients"),
        ({"name": "sgd", "lr": 0.1, "momentun": 0.9}, "'momentun'.*'momentum'"),
        ({"name": "sgd", "params": []}, "option 'params'"),
        ({"name": "sgd", "lr": -1.0}, "Invalid learning rate: -1.0"),
        ({"name": "sgd", "lr": 0.1, "nesterov": True}, "Nesterov momentum requires a momentum"),
        ({"name": "adam", "lr": 0.1, "betas": 0.9}, "invalid options"),
        ({"name": "adam", "lr": 0.1, "differentiable": True}, "step.. failed"),
        ({"name": "adam", "lr": 0.1, "capturable": True}, "step.. failed"),
        ({"name": "sgd", "lr": 0.1, "groups": [{"match": "*", "name": "sgdd", "lr": 1}]}, "'sgdd'.*'sgd'"),
        ({"name": "tests.support.custom_optimizers:Lyon"}, "'Lyon'.*'Lion'"),
        ({"name": "tests.support.custom_optimizers:annotations"}, "subclass of torch.optim.Optimizer"),
        ({"name": "no.such:Lion"}, "module.* 'no'"),
        ({"name": "tests.support.custom_optimizers:UnsavedCounter"}, r"state_dict.*self\.steps"),
    ],
)
def test_unusable_optimizers_are_rejected_before_start(given_settings: dict[str, Any], pattern: str) -> None:
    with pytest.raises(OptimizerInvalid) as raised:
        check_optimizer(given_settings)
    assert raised.match(pattern)


def test_a_failed_step_does_not_affect_the_next() -> None:
    layout = Layout.from_module(nn.Linear(3, 2))
    settings = {"name": "adam", "lr": 0.1}
    gradient = torch.arange(8.0)
    stepped, fresh = torch.ones(8), torch.ones(8)
    stepper = Stepper(layout, settings)
    with pytest.raises(TypeError, match="str"):
        stepper.step(torch.ones(8), gradient, {}, options={"eps": "none"})
    stepper.step(stepped, gradient, {})
    Stepper(layout, settings).step(fresh, gradient, {})
    assert torch.equal(stepped, fresh)


@pytest.mark.slow
def test_validation_and_workers_do_not_import_slow_optional_modules() -> None:
    tried = (
        "import sys, ripieno.orchestrator.runtime.workers.work_item_execution\n"
        "from ripieno.orchestrator.runs.preflight import check\n"
        "from ripieno.trainers.optimizing.optimizer_construction import *\n"
        "from ripieno.trainers import check_optimizer\n"
        "from ripieno.trainers.optimizing.optimizer_construction import UNSUPPORTED as REFUSED; "
        "from ripieno.trainers.optimizing.functional_optimizer import Stepper\n"
        "from ripieno.trainers.weights.flat_parameter_layout import Layout\n"
        "train = {'workers': 1, 'learning_rate_schedule': {'name': 'CosineAnnealingLR', 'T_max': 3}}\n"
        "optimizer = {'name': 'sgd', 'lr': 0.1}\n"
        "check({'task': 'tests.support.digits_task:Digits', 'train': {**train, 'optimizer': optimizer}})\n"
        "for name in OPTIMIZERS.keys() - REFUSED.keys(): check_optimizer({'name': name, 'lr': 0.1})\n"
        "Stepper(Layout.from_module(nn.Linear(3, 2)), optimizer).step(torch.zeros(8), torch.ones(8), {})\n"
        "slow = {'scipy', 'pandas'}\n"
        "sys.exit(' '.join(slow & sys.modules.keys()) or None)"
    )
    done = subprocess.run([sys.executable, "-c", tried], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
