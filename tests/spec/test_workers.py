"""The number of workers: fixed, or an elastic range."""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.cluster.launchers import ResourceRequest
from ripieno.orchestrator.controller.resource_request import RunResources, compute_run_resources
from ripieno.orchestrator.engine.core.messages import EventBatch, Joined
from ripieno.orchestrator.runs.preflight.option_conflicts import validate_spec
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runs.verb_registry import get_verb
from ripieno.orchestrator.runtime.workers.resource_reservations import list_initial_resources
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.field_validation import validate_fields
from ripieno.orchestrator.spec.multi_stage_specs import extract_stage
from ripieno.orchestrator.spec.shared_sections import Resources
from ripieno.orchestrator.spec.top_level_schema import MULTI_PROCESS_VERBS, VERBS
from ripieno.orchestrator.spec.yaml_loading import Source
from tests.support.message_assertions import Mentions

REQUIRED: Mapping[str, Mapping[str, object]] = {
    "search": {"space": {"batch_size": {"int": [8, 64]}}},
    "merge": {"sources": ["a.safetensors", "b.safetensors"]},
    "compress": {"start": "a.safetensors"},
    "predict": {"start": "a.safetensors"},
}


def make_spec(verb: str = "train", **section: Any) -> Spec:
    source = Source({"task": "package.module:Class", verb: {**REQUIRED.get(verb, {}), **section}})
    spec, problems = validate_fields(source)
    assert not problems
    return spec


@pytest.mark.parametrize("verb", VERBS)
@given(least=st.integers(1, 20), more=st.integers(0, 20))
def test_a_range_starts_at_its_minimum_and_grows_to_its_maximum(verb: str, least: int, more: int) -> None:
    spec = make_spec(verb, workers={"min": least, "max": least + more})
    section = spec.section
    assert (section.initial_worker_count, section.min_worker_count, section.max_worker_count) == (
        least,
        least,
        least + more,
    )
    assert list(validate_spec(spec)) == []
    assert len(list_initial_resources(spec)) == 1 + least
    assert ("workers", f"{least} to {least + more}") in [
        (name, value.partition(",")[0]) for name, value in get_verb(spec).describe(spec)
    ]


def test_strictly_packed_workers_cannot_be_elastic() -> None:
    packed = {"resources": Resources(placement="strict_pack")}
    assert list_initial_resources(make_spec(workers=4).model_copy(update=packed)) == [ResourceRequest(4.5)]
    assert compute_run_resources(make_spec(workers=4).model_copy(update=packed)) == RunResources(
        "CPU", 0.0, 4.5, least=1, most=1
    )
    (found,) = validate_spec(make_spec(workers={"min": 1, "max": 4}).model_copy(update=packed))
    assert found.message == Mentions("train.workers … 1 … 4 … strict_pack")


def on_hosts(
    hosts: int, verb: str = "train", trainer: str | None = "fsdp", placement: str = "pack", **each: float
) -> Spec:
    section = {"trainer": trainer} if verb in MULTI_PROCESS_VERBS else {}
    resources = Resources.model_validate({"per_worker": {**each, "hosts": hosts}, "placement": placement})
    return make_spec(verb, workers=3, **section).model_copy(update={"resources": resources})


@given(hosts=st.integers(1, 8), processes=st.integers(1, 8), gpu=st.booleans())
def test_a_multi_host_worker_splits_its_resources_over_its_hosts(hosts: int, processes: int, gpu: bool) -> None:
    size = float(hosts * processes)
    spec = on_hosts(hosts, cpu=size, gpu=size if gpu else 0.0)
    assert not [found for found in validate_spec(spec) if "hosts" in found.message]
    aggregator, *workers = list_initial_resources(spec)
    assert workers == [ResourceRequest(processes, processes if gpu else 0)] * 3 * hosts
    assert compute_run_resources(spec).size(3) == 3 * size + ceil(0 if gpu else aggregator.cpu)
    assert compute_run_resources(spec).hosts == hosts


def test_a_single_process_worker_gets_the_resources_of_one_host() -> None:
    merge = {"workers": 1, "method": "uniform_soup"}
    train = {"workers": 1, "trainer": "fsdp"}
    spec, problems = validate_fields(
        Source({"task": "package.module:Class", "train": train, "then": [{"merge": merge}]})
    )
    assert not problems
    chain = spec.model_copy(update={"resources": on_hosts(2, cpu=4).resources})
    assert not [found for found in validate_spec(chain) if "hosts" in found.message]
    assert list_initial_resources(extract_stage(chain, 1))[1:] == [ResourceRequest(2)]


@pytest.mark.parametrize(
    ("spec", "facts"),
    [
        (
            on_hosts(2, trainer=None),
            "resources.per_worker.hosts … 2 … train.trainer: fsdp",
        ),
        (on_hosts(2, "federate"), "resources.per_worker.hosts … 2 … hosts"),
        (
            on_hosts(3, gpu=16),
            "resources.per_worker.hosts … 3 … 16 … gpu: 15 … gpu: 18",
        ),
        (
            on_hosts(2, placement="strict_pack", cpu=2),
            "resources.per_worker.hosts … 2 … strict_pack … resources.placement to pack",
        ),
    ],
)
def test_invalid_host_counts_get_their_message(spec: Spec, facts: str) -> None:
    assert [violation.message for violation in validate_spec(spec)] == [Mentions(facts)]


@pytest.mark.parametrize("verb", VERBS)
@given(workers=st.integers(1, 20), least=st.none() | st.integers(1, 20))
def test_a_single_number_fixes_the_worker_count(verb: str, workers: int, least: int | None) -> None:
    section = make_spec(verb, workers=workers, min_workers=least).section
    assert (section.initial_worker_count, section.min_worker_count, section.max_worker_count) == (
        workers,
        least or 1,
        workers,
    )


@given(least=st.integers(1, 5), more=st.integers(0, 5), joined=st.integers(0, 9))
def test_a_range_waits_only_for_its_minimum(least: int, more: int, joined: int) -> None:
    core = build_core(make_spec(workers={"min": least, "max": least + more}))
    actions = core.handle(EventBatch(0.0, tuple(Joined(f"worker-{number}") for number in range(joined))))
    assert ("connected" in actions.waiting and "workers" in actions.waiting) == (joined < least)


@pytest.mark.parametrize(
    ("section", "facts"),
    [
        (
            {"workers": {"min": 5, "max": 2}},
            "train.workers.min … 5 … train.workers.max … 2 … <= 2 … >= 5",
        ),
        (
            {"workers": {"min": 2, "max": 8}, "min_workers": 2},
            "train.min_workers … 2 … train.workers … 2 … 8",
        ),
        (
            {"workers": {"min": 2, "max": 8}, "quorum": {"static": {"k": 12}}},
            "train.quorum.static.k … 12 … train.workers.max … 8 … k <= 8 … workers.max >= 12",
        ),
    ],
)
def test_conflicting_worker_counts_get_their_message(section: dict[str, Any], facts: str) -> None:
    assert [violation.message for violation in validate_spec(make_spec(**section))] == [Mentions(facts)]


def test_a_static_quorum_may_exceed_the_minimum_worker_count() -> None:
    spec = make_spec(workers={"min": 2, "max": 8}, quorum={"static": {"k": 8}})
    assert list(validate_spec(spec)) == []


def test_worker_counts_of_later_stages_are_validated_too() -> None:
    merge = {"workers": {"min": 3, "max": 2}, "method": "uniform_soup"}
    source = Source({"task": "package.module:Class", "train": {"workers": 1}, "then": [{"merge": merge}]})
    spec, problems = validate_fields(source)
    assert not problems
    found = [violation.message for violation in validate_spec(spec)]
    assert Mentions("then.0.merge.workers.min … 3 … merge.workers.max … 2 … <= 2 … >= 3") in found


@pytest.mark.parametrize(
    ("each", "train", "threads"),
    [
        ({"cpu": 0.5}, {}, 1),
        ({"cpu": 4, "gpu": 0.5}, {}, 4),
        ({"cpu": 4}, {"trainer": "ddp"}, 1),
        ({"cpu": 16, "gpu": 4}, {"trainer": "ddp"}, 4),
    ],
)
def test_each_process_of_a_worker_has_a_thread_for_each_of_its_cores(
    each: Mapping[str, float], train: Mapping[str, str], threads: int
) -> None:
    spec = {"task": "package.module:Class", "train": {"workers": 1, **train}, "resources": {"per_worker": each}}
    assert Spec.model_validate(spec).threads == threads
    assert Spec.model_validate({**spec, "threads": 3}).threads == 3
