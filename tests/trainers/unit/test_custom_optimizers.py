"""Optimizers from other packages equal the plain loop across a resume, or are rejected with the reason."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Mapping
from copy import deepcopy
from fnmatch import fnmatchcase
from typing import Any

import numpy
import pytest
import torch
from torch import Tensor, nn
from torch.optim import Optimizer, lr_scheduler

from ripieno.trainers import Tensors, check_optimizer, decode, encode, fingerprint
from ripieno.trainers.errors import OptimizerInvalid, WeightsMismatch
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.optimizing.functional_optimizer import Stepper
from ripieno.trainers.optimizing.lr_schedules import Schedule
from ripieno.trainers.optimizing.optimizer_construction import export_optimizer_state, load_optimizer_state, step_once
from ripieno.trainers.optimizing.optimizer_state_serialization import STRUCTURE
from ripieno.trainers.tasks.class_import_by_name import import_object
from ripieno.trainers.tensors import thread_pools
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS, Layout

STEPS, RESUME_AT = 20, 10
COUNTING, LION = "tests.support.custom_optimizers:Counting", "tests.support.custom_optimizers:Lion"


class _Base(Optimizer):
    def __init__(self, params: Any, lr: float, **options: Any) -> None:
        super().__init__(params, {"lr": lr, "scale": 1.0, "transform": torch.tanh, **options})

    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        for group in self.param_groups:
            self.update(group, group["params"])

    def update(self, group: dict[str, Any], weights: list[Any]) -> None:
        raise NotImplementedError


class AdaptsItsGroup(_Base):
    """Changes a default and its own learning rate, and starts moving only after a count kept in its group."""

    def update(self, group: dict[str, Any], weights: list[Any]) -> None:
        group["count"] = group.get("count", 0) + 1
        group["scale"] *= 1.1
        for weight in weights if group["count"] > 5 else ():
            weight -= group["lr"] * group["scale"] * group["transform"](weight.grad)
        group["lr"] *= 0.99


class Normalized(_Base):
    """Depends on the norm of all gradients, overwrites them, and rebinds the parameters' data."""

    def update(self, group: dict[str, Any], weights: list[Any]) -> None:
        norm = torch.cat([weight.grad.flatten() for weight in weights]).norm()
        for weight in weights:
            weight.data = weight.data - group["lr"] * weight.grad.div_(norm)


class Memo:
    def __init__(self, first: Tensor) -> None:
        self.total, self.label = first.double(), "sum"


class ManyStateTypes(_Base):
    """Keeps values of many types, state that belongs to no parameter, and the weights that it was constructed with."""

    def __init__(self, params: Any, lr: float) -> None:
        super().__init__(params, lr)
        for weight in (weight for group in self.param_groups for weight in group["params"]):
            self.state[weight] |= {
                "memo": Memo(weight.detach()),
                "recent": deque(maxlen=3),
                "by": {0.5: (None,)},
            }

    def update(self, group: dict[str, Any], weights: list[Any]) -> None:
        shared: Any = self.state
        shared["decay"] = numpy.float32(0.9) * shared.get("decay", numpy.float32(1))
        for weight in weights:
            state = self.state[weight]
            state["recent"].append(weight.grad.t())
            state["memo"].total += weight.grad
            state["spectrum"] = state.get("spectrum", 0) + torch.fft.fft(weight.grad)
            direction = state["recent"][0].t() + state["memo"].total.float() + state["spectrum"].imag
            weight -= group["lr"] * float(shared["decay"]) * direction


class Noisy(_Base):
    def update(self, group: dict[str, Any], weights: list[Any]) -> None:
        for weight in weights:
            weight -= group["lr"] * torch.randn_like(weight)


class Unstorable(_Base):
    def update(self, group: dict[str, Any], weights: list[Any]) -> None:
        self.state[weights[0]]["generator"] = torch.Generator()


def name_of(kind: type) -> str:
    return f"{__name__}:{kind.__name__}"


def make_model(bias: bool = True) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 6, bias=bias), nn.Tanh(), nn.Linear(6, 3, bias=bias))


def compute_loss(model: nn.Module, step: int) -> Tensor:
    inputs = torch.randn(5, 8, generator=torch.Generator().manual_seed(step))
    loss: Tensor = (model(inputs) - inputs[:, :3]).square().mean()
    return loss


def store(state: Tensors) -> Tensors:
    return decode(b"".join(encode(state)))


def train_plainly(model: nn.Module, settings: Mapping[str, Any], schedule: Callable[..., Any] | None = None) -> Tensor:
    """The oracle: one optimizer in a plain loop. The groups must be disjoint and cover all parameters."""
    options = {key: value for key, value in settings.items() if key not in ("name", "groups")}
    groups = [
        {**group, "params": [one for name, one in model.named_parameters() if fnmatchcase(name, group["match"])]}
        for group in settings.get("groups", ())
    ]
    optimizer = import_object(settings["name"])(groups or list(model.parameters()), **options)
    scheduler = schedule(optimizer) if schedule else None
    for step in range(STEPS):
        optimizer.zero_grad()
        compute_loss(model, step).backward()
        optimizer.step()
        if scheduler:
            scheduler.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def train_by_stepper(model: nn.Module, settings: Mapping[str, Any], schedule: Schedule | None = None) -> Tensor:
    """Train as the aggregator and replicas do, with a new stepper halfway."""
    flat, layout = nn.utils.parameters_to_vector(model.parameters()).detach(), Layout.from_module(model)
    stepper = Stepper(layout, settings)
    state = stepper.make_initial_state()
    for step in range(STEPS):
        stepper = Stepper(layout, settings) if step == RESUME_AT else stepper
        nn.utils.vector_to_parameters(flat.clone(), model.parameters())
        gradient = nn.utils.parameters_to_vector(torch.autograd.grad(compute_loss(model, step), [*model.parameters()]))
        before = fingerprint({**state, "gradient": gradient})
        new = stepper.step(
            flat, gradient, state, options={**stepper.options, **(schedule.at(step) if schedule else {})}
        )
        assert fingerprint({**state, "gradient": gradient}) == before
        assert stepper.effective_learning_rate(gradient, new) >= 0
        state = store(new)
    return flat


def train_in_segments(model: nn.Module, settings: Mapping[str, Any]) -> Tensor:
    """Train as trials and local steps do, with a new optimizer for each segment."""
    flat_model, state = FlatModel(model, torch.device("cpu")), dict[str, Tensor]()
    for start in range(0, STEPS, 5):
        optimizer = flat_model.optimizer(settings)
        load_optimizer_state(optimizer, flat_model.trained, store(state))
        for step in range(start, start + 5):
            optimizer.zero_grad()
            compute_loss(flat_model.module, step).backward()
            step_once(optimizer)
        state = export_optimizer_state(optimizer, flat_model.trained)
    return flat_model.weights()[PARAMETERS]


def assert_equals_plain_loop(model: nn.Module, settings: Mapping[str, Any]) -> None:
    expected = train_plainly(deepcopy(model), settings)
    assert not torch.equal(expected, nn.utils.parameters_to_vector(model.parameters()))
    assert train_by_stepper(deepcopy(model), settings).tolist() == expected.tolist()
    assert train_in_segments(deepcopy(model), settings).tolist() == expected.tolist()


@pytest.mark.parametrize("name", [COUNTING, *map(name_of, (AdaptsItsGroup, Normalized, ManyStateTypes))])
@pytest.mark.parametrize("groups", [[], [{"match": "0.*", "lr": 0.003}, {"match": "2.*", "lr": 0.02}]], ids=len)
@pytest.mark.slow
def test_a_custom_optimizer_equals_the_plain_loop_on_any_number_of_cores(
    name: str, groups: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(thread_pools, "MIN_ELEMENTS_PER_THREAD", 4)
    monkeypatch.setattr(thread_pools, "_count_cores", lambda: 3)
    settings = {"name": name, "lr": 0.01, "groups": groups}
    check_optimizer(settings)
    assert_equals_plain_loop(make_model(), settings)


def test_a_schedule_sets_the_learning_rate_and_leaves_the_rest_of_the_group() -> None:
    settings = {"name": name_of(AdaptsItsGroup), "lr": 0.01}
    expected = train_plainly(make_model(), settings, lambda one: lr_scheduler.LambdaLR(one, lambda step: 0.5**step))
    schedule = Schedule({"name": "LambdaLR", "lr_lambda": "tests.support.custom_optimizers:halved"}, settings)
    assert train_by_stepper(make_model(), settings, schedule).tolist() == expected.tolist()


def test_options_come_from_the_settings_and_not_from_the_stored_state() -> None:
    """A plateau or PBT changes the settings between steps, and a learning rate rule scales a single step."""
    layout, flat = Layout.from_module(nn.Linear(1, 1, bias=False)), torch.zeros(1)
    state, moves = dict[str, Tensor](), []
    for lr, options in ((6.0, {"lr": 3.0}), (6.0, {"lr": 6.0}), (12.0, {})):
        state = Stepper(layout, {"name": COUNTING, "lr": lr}).step(flat.zero_(), -torch.ones(1), state, None, options)
        moves.append(flat.item())
    assert moves == [3 / 1, 6 / 2, 12 / 3]


def test_state_that_a_release_stored_as_plain_tensors_is_resumed() -> None:
    flat, state = torch.zeros(1), {"state.0.momentum": -torch.ones(1, 1)}
    Stepper(Layout.from_module(nn.Linear(1, 1, bias=False)), {"name": LION, "lr": 0.5}).step(flat, torch.ones(1), state)
    assert flat.item() == 0.5


def test_state_of_another_optimizer_or_with_a_foreign_class_is_rejected() -> None:
    layout, flat, settings = (
        Layout.from_module(nn.Linear(1, 1)),
        torch.zeros(2),
        {"name": name_of(ManyStateTypes), "lr": 0.1},
    )
    state = dict(Stepper(layout, settings).step(flat, torch.ones(2), {}))
    for other in (LION, "sgd"):
        with pytest.raises(WeightsMismatch):
            Stepper(layout, {"name": other, "lr": 0.1}).step(flat, torch.ones(2), state)
    structure = state[STRUCTURE].numpy().tobytes().replace(f'"{__name__}","Memo"'.encode(), b'"json","JSONDecoder"')
    state[STRUCTURE] = torch.frombuffer(bytearray(structure), dtype=torch.uint8)
    with pytest.raises(WeightsMismatch, match=json.JSONDecoder.__name__):
        Stepper(layout, settings).step(flat, torch.ones(2), state)


@pytest.mark.parametrize(("kind", "reason"), [(Noisy, "random"), (Unstorable, "torch._C.Generator")])
def test_an_optimizer_that_cannot_be_resumed_is_rejected(kind: type, reason: str) -> None:
    with pytest.raises(OptimizerInvalid, match=reason):
        check_optimizer({"name": name_of(kind), "lr": 0.1})


MUON = {"groups": [{"match": "*.weight", "use_muon": True}, {"match": "*.bias", "use_muon": False}]}
REQUIRED_OPTIONS: dict[str, dict[str, Any]] = {
    **dict.fromkeys(("AdaGO", "AdaMuon", "Muon", "MuonClip", "NorMuon", "DistributedMuon"), MUON),
    "BSAM": {"num_data": 100},
    "SaRA": {"threshold": 0.2},
    "Ranger21": {"num_iterations": 100},
}
MATRICES_ONLY = ("LoRARite", "SpectralSphere")
REJECTED = {
    "wraps": (
        *("SAM", "GSAM", "FriendlySAM", "LookSAM", "Lookahead", "Magma", "OrthoGrad", "PCGrad", "TRAC"),
        *("SafeFP16Optimizer", "ScheduleFreeWrapper"),
    ),
    "random numbers": ("DASH", "Gravity", "Kron"),
    r"eval\(\)": ("SPlus", "ScheduleFreeAdamW", "ScheduleFreeRAdam", "ScheduleFreeSGD"),
    "closure": ("AliG", "BSAM", "LBFGS", "SSAM"),
    "second derivatives": ("AdaHessian", "SophiaH"),
    "takes a model": ("AdaLOMO", "AdamMini", "LOMO", "WSAM"),
    "process group": ("DeMo", "DistributedMuon"),
}


class Lenient(torch.optim.SGD):
    def __init__(self, params: Any, lr: float, weight_decay: float = 0.0, fixed: bool = False, **kwargs: Any) -> None:
        super().__init__(params, lr, weight_decay=weight_decay)
        self.fixed = fixed


class WithoutLr(_Base):
    def __init__(self, params: Any) -> None:
        Optimizer.__init__(self, params, {})


def test_an_optimizer_without_a_learning_rate_is_rejected_with_a_fix_that_a_spec_allows() -> None:
    with pytest.raises(OptimizerInvalid, match="subclass"):
        check_optimizer({"name": name_of(WithoutLr), "lr": 0.1})


def test_a_typo_is_not_swallowed_by_keyword_arguments() -> None:
    pytest.importorskip("pytorch_optimizer")
    with pytest.raises(OptimizerInvalid, match=r"'weight_decy'.*'weight_decay'"):
        check_optimizer({"name": "pytorch_optimizer:Lion", "lr": 0.1, "weight_decy": 0.1})


@pytest.mark.parametrize(
    ("options", "named"),
    [({"momentum": 0.5}, "'momentum'"), ({"groups": [{"match": "*", "fixed": True}]}, "'fixed'")],
)
def test_an_option_that_the_class_would_ignore_is_rejected(options: dict[str, Any], named: str) -> None:
    settings = {"name": name_of(Lenient), "lr": 0.1}
    check_optimizer({**settings, "fixed": True, "groups": [{"match": "*", "weight_decay": 0.1}]})
    with pytest.raises(OptimizerInvalid, match=named):
        check_optimizer({**settings, **options})


@pytest.mark.parametrize("option", [{"d_coef": 2.0}, {"lr": 0.5}, {"betas": [0.5, 0.9]}, {"maximize": True}])
def test_a_group_option_that_prodigy_reads_from_only_one_group_is_rejected(option):
    pytest.importorskip("pytorch_optimizer")
    settings = {"name": "pytorch_optimizer:Prodigy", "lr": 1.0}
    check_optimizer({**settings, **option, "groups": [{"match": "*.bias", "weight_decay": 0.1}]})
    with pytest.raises(OptimizerInvalid, match=repr(*option)):
        check_optimizer({**settings, "groups": [{"match": "*.bias", **option}]})


class OptionInAttribute(torch.optim.Optimizer):
    """Keeps an option as an attribute too, and reads it from the groups without quoting its name."""

    def __init__(self, params, lr, shrink=0.0):
        self.shrink = default = shrink
        super().__init__(params, dict(lr=lr, shrink=default))  # noqa: C408

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            self.update(**group)

    def update(self, params, lr, shrink, **others):
        for parameter in params:
            parameter.mul_(1 - shrink).sub_(parameter.grad, alpha=lr)


def test_a_group_option_that_is_also_an_attribute_is_accepted():
    groups = [{"match": "*.weight", "shrink": 0.1}, {"match": "*.bias", "shrink": 0.0}]
    settings = {"name": name_of(OptionInAttribute), "lr": 0.1, "groups": groups}
    check_optimizer(settings)
    assert_equals_plain_loop(make_model(), settings)


def test_a_schedule_scales_the_groups_of_a_class_that_sets_their_learning_rates_itself() -> None:
    pytest.importorskip("pytorch_optimizer")
    settings = {"name": "pytorch_optimizer:Muon", "lr": 0.01, **MUON}
    expected = train_plainly(make_model(), settings, lambda one: lr_scheduler.StepLR(one, 5, 0.5))
    schedule = Schedule({"name": "StepLR", "step_size": 5, "gamma": 0.5}, settings)
    assert train_by_stepper(make_model(), settings, schedule).tolist() == expected.tolist()


@pytest.mark.parametrize("name", ["Prodigy", "DAdaptAdam", "MADGRAD", "RAdam", "Ranger", "FAdam", "SOAP", "Muon"])
@pytest.mark.slow
def test_a_class_of_pytorch_optimizer_equals_the_plain_loop(name: str) -> None:
    pytest.importorskip("pytorch_optimizer")
    settings = {"name": f"pytorch_optimizer:{name}", "lr": 0.01, **REQUIRED_OPTIONS.get(name, {})}
    check_optimizer(settings)
    assert_equals_plain_loop(make_model(bias=name not in MATRICES_ONLY), settings)


@pytest.mark.soak
def test_every_class_of_pytorch_optimizer_equals_the_plain_loop_or_is_rejected_with_its_reason() -> None:
    package = pytest.importorskip("pytorch_optimizer")
    names = {name for name, kind in vars(package).items() if isinstance(kind, type) and issubclass(kind, Optimizer)}
    reasons = {name: reason for reason, rejected in REJECTED.items() for name in rejected}
    for name, reason in reasons.items():
        with pytest.raises(OptimizerInvalid, match=reason):
            check_optimizer({"name": f"pytorch_optimizer:{name}", "lr": 0.01, **REQUIRED_OPTIONS.get(name, {})})
    for name in sorted(names - reasons.keys()):
        test_a_class_of_pytorch_optimizer_equals_the_plain_loop(name)
    assert len(names - reasons.keys()) >= 110
