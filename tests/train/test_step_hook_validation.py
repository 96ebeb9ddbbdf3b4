"""Step hooks that the dry run rejects, and options that cannot be combined with hooks."""

import random

import pytest
import torch
from torch import nn

from ripieno.orchestrator.runs.preflight.validate_spec import check
from ripieno.orchestrator.spec.validation_errors import SpecInvalid
from tests.support.digits_task import Digits
from tests.train.test_step_hooks import DIGITS, DROPPING, FEDERATE, SEARCH, TRAIN, make_spec

pytestmark = pytest.mark.integration


def make_task(**methods):
    globals()["Made"] = type("Made", (Digits,), methods)
    return f"{__name__}:Made"


def reshape(model):
    model[0].bias.data = model[0].bias.data[:5]


BAD_HOOKS = {
    "self.count": lambda self, model, step: setattr(self, "count", step.number),
    "self.start": lambda self, model, step: vars(self).setdefault("start", model[0].bias.clone()).sum() * 0 and None,
    "self.seen": lambda self, model, step: self.seen.append(1),
    "0.bias was changed to shape [5]": lambda self, model, step: None if step.number % 100 else reshape(model),
    "0.bias was replaced": lambda self, model, step: setattr(model[0], "bias", nn.Parameter(torch.ones(32))),
    "mask was added": lambda self, model, step: model.register_buffer("mask", torch.ones(2)),
    "attribute 0.scale": lambda self, model, step: setattr(model[0], "scale", step.progress),
    "different result": lambda self, model, step: model[0].bias.add_(random.SystemRandom().random()).any() and {},
    "step.memory['n']": lambda self, model, step: step.memory.update(n=1),
    "as 'all'": lambda self, model, step: {"all": model[0].bias},
    "step.state": lambda self, model, step: step.state(model[0].bias.data),
    "ZeroDivisionError": lambda self, model, step: 1 / 0,
}


@pytest.mark.parametrize("named", BAD_HOOKS)
def test_the_dry_run_reports_a_bad_step_hook(tmp_path, named):
    with pytest.raises(SpecInvalid) as raised:
        check(make_spec(tmp_path, make_task(after_step=BAD_HOOKS[named], seen=[]), train=TRAIN))
    assert "Made.after_step()" in str(raised.value)
    assert named in str(raised.value)


BAD_INITIALIZERS = {
    "self.scale": lambda self, model, batches: setattr(self, "scale", next(batches)[0].std()),
    "0.bias": lambda self, model, batches: reshape(model),
    "different result": lambda self, model, batches: model[0].bias.add_(random.SystemRandom().random()),
}


@pytest.mark.parametrize("named", BAD_INITIALIZERS)
def test_the_dry_run_reports_a_bad_initializer(tmp_path, named):
    with pytest.raises(SpecInvalid, match=named):
        check(make_spec(tmp_path, make_task(initialise=BAD_INITIALIZERS[named]), train=TRAIN))


@pytest.mark.parametrize("section", [{"train": TRAIN}, {"federate": FEDERATE}, {"search": {**SEARCH, "trials": 3}}])
def test_the_dry_run_accepts_good_hooks(tmp_path, section):
    assert check(make_spec(tmp_path, DROPPING, sparse=True, **section)).sparse.density == 0.1


@pytest.mark.parametrize(
    ("named", "section"),
    [
        ("train.trainer", {"train": {**TRAIN, "trainer": "fsdp"}, "resources": {"per_worker": {"cpu": 2}}}),
        ("train.overlap", {"train": {**TRAIN, "workers": 2, "local_steps": 2, "overlap": True}}),
        ("search.method.autohas", {"search": {"workers": 1, "space": SEARCH["space"], "method": "autohas"}}),
    ],
)
def test_options_that_would_skip_a_hook_are_refused(tmp_path, named, section):
    for task, keys in (("tests.train.test_step_hooks:Counting", {}), (DIGITS, {"sparse": True})):
        with pytest.raises(SpecInvalid) as raised:
            check(make_spec(tmp_path, task, **section, **keys))
        assert any(named in one.message and "cannot be combined" in one.message for one in raised.value.problems)


@pytest.mark.parametrize(
    ("named", "keys"),
    [
        ("sparse.parameters", {"train": TRAIN, "sparse": {"parameters": ["head.*"]}}),
        ("sparse.exploration", {"train": TRAIN, "sparse": {"exploration": 1}}),
        ("federate.personal", {"federate": {**FEDERATE, "personal": ["2.*"]}, "sparse": True}),
        ("watch", {"search": SEARCH, "watch": True}),
    ],
)
def test_keys_without_an_effect_are_refused(tmp_path, named, keys):
    with pytest.raises(SpecInvalid, match=named):
        check(make_spec(tmp_path, DIGITS, **keys))
