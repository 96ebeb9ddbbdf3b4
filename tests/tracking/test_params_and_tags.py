"""MLflow parameters and tags of a run."""

from hypothesis import given
from hypothesis import strategies as st
from mlflow.utils.validation import _validate_param, _validate_tag

from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.tracking.params_and_tags import get_start_ms, make_commit_tags, make_params, make_tags
from tests.support.tracked_runs import STARTED_MS, started

specs = st.dictionaries(
    st.text(max_size=300),
    st.recursive(
        st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=50),
        lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=300), inner, max_size=3),
        max_leaves=10,
    ),
    max_size=5,
)


@given(specs)
def test_every_spec_becomes_parameters_that_mlflow_accepts(spec: Json) -> None:
    for name, value in make_params(spec).items():
        _validate_param(name, value)


def test_parameters_have_dotted_paths_and_lists_are_json() -> None:
    spec: Json = {
        "seed": 0,
        "train": {"quorum": {"static": {"k": 3}}, "clip_norm": None, "betas": [0.9, 0.99], "model": {}},
    }
    assert make_params(spec) == {
        "seed": "0",
        "train.quorum.static.k": "3",
        "train.clip_norm": "null",
        "train.betas": "[0.9, 0.99]",
        "train.model": "{}",
    }


def test_a_long_value_is_cut() -> None:
    assert len(make_params({"text": "x" * 10_000})["text"]) == 5000


def test_tags_have_the_commit_dirty_flag_and_environment() -> None:
    tags = make_tags(started())
    for name, value in tags.items():
        _validate_tag(name, value)
    assert tags["ripieno.run"] == "r-1"
    assert tags["ripieno.seed"] == "7"
    assert tags["mlflow.source.git.commit"] == "0123456789abcdef0123456789abcdef01234567"
    assert tags["ripieno.dirty"] == "true"
    assert tags["ripieno.environment.torch"] == "2.13"


def test_time_zero_is_when_the_run_started() -> None:
    assert get_start_ms(started()) == STARTED_MS


def test_each_change_of_commit_is_recorded_once() -> None:
    tags = {"ripieno.commit": "a", "ripieno.dirty": "false"}
    for commit in ("a", "b-dirty", "b-dirty", "", "", "a"):
        tags |= make_commit_tags(tags, commit)
    assert tags == {"ripieno.commit": "a", "ripieno.commits": "a b-dirty none a", "ripieno.dirty": "true"}
