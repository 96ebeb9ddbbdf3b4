"""The arguments that a model factory gets from a trial's configuration."""

import pytest

from ripieno.errors import BadInput
from ripieno.orchestrator.models.trial_arguments import select_arguments

CONFIG = {"lr": 1, "width": 2, "net": {"depth": 3, "size": 4}, "data.size": 5, "optimizer": {"momentum": 6}}


@pytest.mark.parametrize(
    ("factory", "expected"),
    [
        (lambda: None, {}),
        (lambda width, depth=0, momentum=0: None, {"width": 2, "depth": 3}),
        (lambda net: None, {"net": CONFIG["net"]}),
        (lambda config, **others: None, {"config": CONFIG}),
        (lambda **others: None, CONFIG),
    ],
)
def test_a_factory_gets_what_it_takes(factory, expected):
    assert select_arguments(factory, CONFIG, {}) == expected


@pytest.mark.parametrize(
    ("factory", "named"), [(lambda size=0: None, r"net\.size.*data\.size"), (lambda l1: None, "l1")]
)
def test_an_ambiguous_or_missing_argument_is_named(factory, named):
    with pytest.raises(BadInput, match=named):
        select_arguments(factory, CONFIG, {})
