"""The choice of a spec's gradient exchange, and the options that need the central one."""

from __future__ import annotations

import pytest

from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.gradient_exchange_selection import choose_exchange
from ripieno.orchestrator.train.spec_validation import validate_train


def make_spec(gpu=0, **train):
    sections = {"train": {"workers": 2, **train}, "resources": {"per_worker": {"gpu": gpu}}}
    return Spec.model_validate({"task": "package.module:Class", **sections})


@pytest.mark.parametrize(
    ("options", "path"),
    [
        ({}, "auto"),
        ({"gpu": 1}, "collective"),
        ({"gpu": 0.5, "workers": 1}, "collective"),
        ({"gpu": 0.5}, "collective"),
        ({"gpu": 1, "exchange": "central"}, "central"),
        ({"exchange": "collective"}, "collective"),
        ({"exchange_dtype": "bfloat16"}, "collective"),
        ({"exchange_dtype": "float32"}, "collective"),
    ],
)
def test_gpus_and_explicit_settings_choose_the_exchange(options, path):
    spec = make_spec(**options)
    assert (choose_exchange(spec).path, list(validate_train(spec))) == (path, [])


@pytest.mark.parametrize(
    ("options", "key"),
    [
        ({"gpu": 1, "compression": "int8"}, "train.compression"),
        ({"gpu": 1, "local_steps": 2, "overlap": True}, "train.overlap"),
        ({"gpu": 0.5, "trainer": "ddp"}, "resources.per_worker.gpu"),
    ],
)
def test_an_option_that_needs_the_central_exchange_is_named_in_the_plan_or_in_one_error(options, key):
    choice = choose_exchange(make_spec(**options))
    assert choice.path == "central"
    assert key in choice.why
    for conflicting in ({"exchange": "collective"}, {"exchange_dtype": "bfloat16"}):
        (violation,) = validate_train(make_spec(**options, **conflicting))
        assert key in violation.message
