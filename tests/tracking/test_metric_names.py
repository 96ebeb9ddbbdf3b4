"""Any metric name is sanitized into one that MLflow accepts."""

import math

from hypothesis import example, given
from hypothesis import strategies as st
from mlflow.utils.validation import _validate_metric_name, _validate_param_name

from ripieno.orchestrator.tracking.metrics_from_events import Point
from ripieno.orchestrator.tracking.mlflow_run import make_metric
from ripieno.orchestrator.tracking.name_sanitizing import MetricNames, sanitize_name


@given(st.text(max_size=400))
@example("acc@1")
@example("../a")
@example("/")
@example("a/" * 200)
@example("x" * 249 + "//y")
def test_every_name_becomes_one_that_mlflow_accepts(name: str) -> None:
    _validate_metric_name(sanitize_name(name))
    _validate_param_name(sanitize_name(name))


@given(st.text(max_size=400))
def test_an_accepted_name_stays_as_it_is(name: str) -> None:
    assert sanitize_name(sanitize_name(name)) == sanitize_name(name)


def test_ordinary_names_are_unchanged() -> None:
    for name in ("loss", "test_accuracy", "layers/0.norm", "top-5 error", "a:b", "lambda.client-3", "trial-17"):
        assert sanitize_name(name) == name


@given(st.sets(st.text("aA_<>/", min_size=1, max_size=3) | st.just("x" * 300) | st.just("x" * 301), max_size=12))
def test_different_metrics_keep_different_names_in_any_order(names: set[str]) -> None:
    forward, backward = MetricNames(sorted(names)), MetricNames(sorted(names, reverse=True))
    keys = {name: forward.assign(name) for name in names}
    assert keys == {name: backward.assign(name) for name in names}
    assert len(set(keys.values())) == len(names)
    for name, key in keys.items():
        _validate_metric_name(key)
        assert key == name or sanitize_name(name) != name


def test_an_infinite_value_is_not_logged_as_a_finite_one() -> None:
    values = [make_metric(Point("a", value, 0, 0)).value for value in (math.inf, -math.inf, 1e308)]
    assert [*map(math.isnan, values)] == [True, True, False]
