"""Hypothesis strategies for every journal record and stream message."""

from hypothesis import strategies as st

from ripieno.orchestrator.engine.core.messages import (
    Cause,
    Event,
    EventBatch,
    Failure,
    Joined,
    Left,
    Order,
    Ref,
    Result,
)
from ripieno.orchestrator.engine.journal.records import Ended, Kept, Record, Resumed, Snapshot, Started

text = st.text(st.characters(codec="utf-8"), max_size=12)
_floats = st.floats()
_counts = st.integers(0, 2**63)
json_values = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | _floats | text,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(text, inner, max_size=3),
    max_leaves=8,
)
_failures = st.builds(Failure, st.sampled_from(Cause), text, text)
results = st.builds(
    Result,
    work_id=_counts,
    attempt=st.integers(1, 9),
    worker=text,
    outputs=st.dictionaries(text, text.map(Ref), max_size=2),
    metrics=st.dictionaries(text, _floats | st.integers(-9, 9) | st.booleans(), max_size=3),
    computed_s=_floats | st.integers(0, 9),
    received_s=_floats,
    failure=st.none() | _failures,
)
_joins = st.builds(Joined, text, st.integers(1, 9), text, st.dictionaries(text, text, max_size=2))
_leaves = st.builds(Left, text, st.sampled_from(Cause))
_events: st.SearchStrategy[Event] = results | _joins | _leaves

event_batches: st.SearchStrategy[EventBatch] = st.builds(
    EventBatch,
    _floats,
    st.lists(_events, max_size=3).map(tuple),
    choices=st.dictionaries(text, st.lists(json_values, max_size=2), max_size=2),
    orders=st.lists(st.builds(Order, id=text, value=json_values), max_size=2).map(tuple),
)
records: st.SearchStrategy[Record] = (
    event_batches
    | st.builds(
        Started,
        *(text, json_values, text, text, json_values, _counts, text, st.lists(text, max_size=2).map(tuple)),
        given=st.dictionaries(text.map(Ref), text, max_size=2),
    )
    | st.builds(Snapshot, _counts, text, text, lag=_counts)
    | st.builds(Resumed, _counts, json_values, text)
    | st.builds(Ended, text, text, text, text, st.dictionaries(text, text, max_size=2))
    | st.builds(Kept, st.dictionaries(text.map(Ref), text, max_size=3))
)
