"""The arguments that a model factory gets from a trial's configuration."""

from functools import partial

import pytest
from structlog.testing import capture_logs

from ripieno.errors import BadInput
from ripieno.orchestrator.runtime.models.trial_arguments import report_selections, select_arguments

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
    assert select_arguments(factory, CONFIG, {}).arguments == expected


@pytest.mark.parametrize(
    ("factory", "named"), [(lambda size=0: None, r"net\.size.*data\.size"), (lambda l1: None, "l1")]
)
def test_an_ambiguous_or_missing_argument_is_named(factory, named):
    with pytest.raises(BadInput, match=named):
        select_arguments(factory, CONFIG, {})


def build(width=4, heads=2, eps=1e-5):
    pass


@pytest.mark.parametrize(
    ("factory", "config", "fixed", "expected"),
    [
        (build, {"train_loop_config": {"width": 8, "optimizer": {"eps": 1}}}, {}, {"width": 8}),
        (build, {"adam": {"eps": 1}, "lamb.eps": 2}, {}, {}),
        (build, {"adam": {"eps": 1}, "net.eps": 2}, {}, {"eps": 2}),
        (build, {"eps": 1}, {"eps": 2}, {"eps": 2}),
        (partial(build, eps=2), {"eps": 1}, {}, {}),
        (lambda config: None, {"n": {"a": 1}}, {"config": {"n": {"b": 2}}}, {"config": {"n": {"a": 1, "b": 2}}}),
        (lambda **others: None, {"model.width": 3, "lr": 1}, {}, {"width": 3}),
        (lambda **others: None, {"model": {"a": {"b": 1}, "c": 2}, "lr": 1}, {"c": 3}, {"a": {"b": 1}, "c": 3}),
    ],
)
def test_explicit_values_win_and_training_options_stay_out(factory, config, fixed, expected):
    assert select_arguments(factory, config, fixed).arguments == expected


def test_a_default_beside_an_unused_entry_is_reported_once():
    selection = select_arguments(build, {"width": 8, "n_heads": 4}, {})
    assert (selection.taken, selection.defaults, selection.unused) == (("width",), ("heads", "eps"), ("n_heads",))
    with capture_logs() as logs:
        report_selections([selection, selection])
    assert [log["log_level"] for log in logs if "n_heads" in log["message"]] == ["info"]


@pytest.mark.parametrize(
    ("entries", "rivals"),
    [
        ({"n_heads": 4}, (("n_heads", "heads"), ("n_heads", "eps"))),
        ({"epsilon_norm": 0.1}, (("epsilon_norm", "eps"),)),
        ({"lr": 0.1, "batch_size": 8, "num_epochs": 3, "optimizer": {"rho": 0.9}, "tokenizer": "bpe"}, ()),
    ],
)
def test_only_an_entry_of_a_defaults_kind_may_be_meant_for_it(entries, rivals):
    assert select_arguments(build, {"width": 8, **entries}, {}).rivals == rivals
