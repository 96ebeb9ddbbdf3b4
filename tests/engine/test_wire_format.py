"""Round trips of assignments and results through protobuf."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.engine.core.messages import Assignment, Cause, Place, Ref, Result, Work
from ripieno.orchestrator.engine.worker_pools.protobuf_conversion import (
    assignment_from_proto,
    assignment_to_proto,
    result_from_proto,
    result_to_proto,
)
from ripieno.protos import ripieno_pb2 as pb
from tests.support.hypothesis_records import json_values, results, text

pytestmark = pytest.mark.integration


ids = st.integers(-(2**63), 2**63 - 1)
works = st.builds(
    Work,
    id=ids,
    round=st.integers(0, 2**63),
    kind=text,
    inputs=st.dictionaries(text, text.map(Ref), max_size=3),
    params=st.dictionaries(text, json_values, max_size=3),
    place=st.builds(Place, text),
)


@given(works, text, st.integers(1, 9))
def test_a_worker_receives_the_work_unchanged(work: Work, worker: str, attempt: int) -> None:
    message = pb.Assignment.FromString(assignment_to_proto(Assignment(work, worker, attempt)).SerializeToString())
    received = assignment_from_proto(message, worker)
    sent = Work(work.id, work.round, work.kind, work.inputs, work.params)
    assert repr(received) == repr(Assignment(sent, worker, attempt))  # the order of inputs counts, and NaN is itself


@given(results, ids)
def test_the_engine_receives_the_result_unchanged(result: Result, work_id: int) -> None:
    result = result._replace(work_id=work_id)
    message = pb.Result.FromString(result_to_proto(result).SerializeToString())
    received = result_from_proto(message, result.worker, result.received_s)
    outputs = {} if result.failure else result.outputs
    assert written(received) == written(result._replace(outputs=outputs))


def written(result: Result) -> str:
    """Return a comparable form, with metrics as floats and maps sorted. It is text, so NaN equals itself."""
    metrics = {name: float(value) for name, value in sorted(result.metrics.items())}
    outputs = dict(sorted(result.outputs.items()))
    return repr(result._replace(outputs=outputs, metrics=metrics, computed_s=float(result.computed_s)))


@pytest.mark.parametrize(
    ("metrics", "why"),
    [
        ({"loss": "low"}, "metric.*not str"),
        ({"\ud800": 1.0}, "metric"),
        ({"x" * (4 << 20): 1.0}, "3,145,728"),
    ],
)
def test_unsendable_metrics_give_a_one_line_error(metrics: dict[str, float], why: str) -> None:
    with pytest.raises(ValueError, match=why):
        result_to_proto(Result(1, 1, "worker-0", {}, metrics, 0.0, 0.0))


def test_an_unknown_cause_is_a_bad_reply() -> None:
    failure = result_from_proto(pb.Result(failure=pb.Failure(cause="?", message="m")), "north", 0.0).failure
    assert failure is not None
    assert failure.cause is Cause.BAD_REPLY
