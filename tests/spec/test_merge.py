"""Validation of `merge`, and its short forms."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_model

from ripieno.orchestrator.merge.merge_input_validation import resolve_merge_sources
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.preflight.check_environment import check_environment
from ripieno.orchestrator.runs.preflight.option_conflicts import validate_spec
from ripieno.orchestrator.spec import Spec
from ripieno.orchestrator.spec.field_validation import validate_fields
from ripieno.orchestrator.spec.merge_section import SourceFile, count_source_models
from ripieno.orchestrator.spec.multi_stage_specs import resolve_stage
from ripieno.orchestrator.spec.yaml_loading import Source, apply_overrides
from tests.support.invalid_tasks import Dropping
from tests.support.invalid_tasks import Good as GoodTask
from tests.support.message_assertions import Mentions

TASK = "tests.support.digits_task:Digits"
GOOD: dict[str, Any] = {"task": TASK, "merge": {"workers": 2, "parents": {"count": 3}}}


def list_violations(*overrides: str) -> list[str]:
    source = apply_overrides(Source(GOOD), overrides)
    spec, problems = validate_fields(source)
    if problems:
        return [problem.message for problem in problems]
    return [found.message for found in (*validate_spec(spec), *check_environment(spec)) if not found.fallback]


@pytest.mark.parametrize(
    ("overrides", "facts"),
    [
        (["merge.parents.count=1"], "merge.parents.count: 1 … integer >= 2"),
        (
            ["merge.sources=[3]"],
            "merge.sources.0: 3 … string … mapping",
        ),
        (["merge.method=3"], "merge.method: 3 … string … mapping … list"),
        (["merge.metric=f1"], "merge.metric … f1 … Digits.metrics() … loss"),
        (["merge.mode=more"], "merge.mode: 'more' … null"),
        (
            ["merge.sources=[a.safetensors]"],
            "merge.sources … merge.parents",
        ),
        (
            ["merge.base=run:x"],
            "merge.base … merge.parents",
        ),
        (
            ["merge.frozen=['0.*']", "merge.parents=null", "merge.sources=[a.safetensors, b.safetensors]"],
            "merge.frozen … merge.parents … frozen",
        ),
        (
            ["merge.parents=null"],
            "merge.sources … empty … parents: {count: 4",
        ),
        (
            ["merge.parents=null", "merge.sources=[a.safetensors]"],
            "merge.sources … merge.base",
        ),
        (
            ["merge.negative_flips=0.01", "merge.parents=null", "merge.sources=[a.safetensors, b.safetensors]"],
            "merge.negative_flips … merge.base",
        ),
        (["merge.method=[]"], "merge.method … empty list … greedy_soup"),
        (
            ["merge.method={ties: {}, uniform: {}}"],
            "merge.method … 2 … one entry … list",
        ),
        (
            ["merge.method={ties: {density: []}}"],
            "merge.method.ties.density … empty list",
        ),
        (
            ["merge.method=tise"],
            "merge.method … 'tise' … 'ties' … greedy_soup",
        ),
        (
            ["merge.method={ties: {density: [0.2, 1.5]}}"],
            "merge.method.ties.density: 1.5 … number <= 1",
        ),
        (["merge.method={ties: {alpha: x}}"], "merge.method.ties.alpha: 'x' … number"),
        (
            ["merge.method={ties: {density: {float: [0.2, 1.5]}}}"],
            "merge.method.ties.density: 1.5 … number <= 1",
        ),
        (
            ["merge.method={ties: {density: {along: 3, float: [0.2, 1.5]}}}"],
            "merge.method.ties.density: 1.5 … number <= 1",
        ),
        (["merge.method={ties: {density: {along: [0.2, 7]}}}"], "merge.method.ties.density: 7 … number <= 1"),
        (
            ["merge.method={ties: {density: {along: 1, float: [0.2, 0.5]}}}"],
            "merge.method.ties.density.along … 1 … 0.2, 0.8 … 2 … 16",
        ),
        (
            ["merge.method={task_arithmetic: {alpha: {each: [1, -1]}}}"],
            "merge.method … task_arithmetic … alpha … 3",
        ),
        (
            ["merge.method={linear: {weight: {each: [1, 0, 2]}}}"],
            "merge.method.linear.weight: 0 … number > 0",
        ),
        (
            ["merge.method={linear: {weight: {each: 3, float: [-1, 1]}}}"],
            "merge.method.linear.weight: -1.0 … number > 0",
        ),
        (
            ["merge.method={ties: {density: {each: [0.2, 0.3, 0.4]}}}"],
            "merge.method.ties.density: {'each': [0.2, 0.3, 0.4 … number",
        ),
        (
            ["merge.method={ties: {density: {float: 0.2}}}"],
            "merge.method.ties.density.float … 0.2",
        ),
        (
            ["merge.method={ties: {density: {match: {'0.*': {float: [0.2, 0.5]}, '*': 7}}}}"],
            "merge.method.ties.density: 7 … number <= 1",
        ),
        (
            ["merge.method={ties: {density: {match: {'0.*': {float: [0.2, 8]}, '*': 0.3}}}}"],
            "merge.method.ties.density: 8.0 … number <= 1",
        ),
        (
            ["merge.method={ties: {density: {match: {'*nrom*': 0.2}}}}"],
            "merge.method … ties.density … '*nrom*'",
        ),
        (["merge.method={atlas: {steps: 0}}"], "merge.method.atlas.steps: 0 … integer >= 1"),
        (
            ["merge.method={regmean: {data: [all, own]}}"],
            "merge.method … client_of",
        ),
        (
            ["merge.method={ties: {combine: mode}}"],
            "merge.method.ties.combine: 'mode'",
        ),
        (
            ["merge.method={ties: {desnity: 0.5}}"],
            "merge.method.ties.desnity … 'density' … alpha",
        ),
        (
            ["merge.method=slerp"],
            "merge.method … slerp … 2 … 3",
        ),
        (
            ["merge.parents.optimizer={name: sgd, lr: 0.1, momentun: 0.9}"],
            "merge.parents.optimizer.momentun: 'sgd' … 'momentun' … 'momentum'",
        ),
        (["merge.model={widht: 3}"], "merge.model.widht: Digits.model() … 'widht' … 'width'"),
    ],
)
def test_a_bad_merge_gets_its_message(overrides: list[str], facts: str) -> None:
    messages = list_violations(*overrides)
    assert Mentions(facts) in messages


@pytest.mark.parametrize(
    "method",
    [
        "uniform",
        "[uniform, greedy_soup, ensemble]",
        "{ties: }",
        "{task_arithmetic: {alpha: [0.1, 0.5, 1]}}",
        "[{ties: {density: 0.5, combine: sum}}, {iso_c: {convolutions: matrix}}, {atlas: {steps: 5}}]",
    ],
)
def test_a_valid_method_is_accepted(method: str) -> None:
    assert list_violations(f"merge.method={method}") == []


def test_a_list_of_values_tries_each_and_two_lists_every_pair() -> None:
    spec = Spec.model_validate(
        {"merge": {**GOOD["merge"], "method": ["uniform", {"ties": {"density": [0.2, 0.5], "alpha": [1, 2]}}]}}
    )
    assert spec.merge is not None
    assert spec.merge.grid == [
        ("uniform", {}),
        *(("ties", {"density": density, "alpha": alpha}) for density in (0.2, 0.5) for alpha in (1, 2)),
    ]


def test_a_spec_reads_back_as_it_was_written() -> None:
    merge = {"workers": 2, "sources": ["run:a", {"path": "x", "model": {"width": 3}}], "base": "b", "method": "ties"}
    spec = Spec.model_validate({"task": TASK, "merge": merge})
    assert Spec.model_validate(spec.model_dump(mode="json")) == spec


def test_a_source_expands_to_its_declared_number_of_models() -> None:
    assert [count_source_models(source) for source in ("search:r/top:5", "search:r", "run:r", "dir/top:5")] == [
        5,
        1,
        1,
        1,
    ]


@pytest.mark.parametrize(
    ("before", "sources"),
    [("search", ["search:r.1/top:8"]), ("train", ["run:r.1"])],
)
def test_a_merge_in_a_chain_uses_the_previous_stage_unless_it_names_sources(before: str, sources: list[str]) -> None:
    first: dict[str, Any] = {
        "workers": 1,
        **({"space": {"optimizer.lr": {"log": [0.1, 1]}}} if before == "search" else {}),
    }
    for own in ([], ["a", "b"]):
        merge = {"workers": 1, "sources": own}
        spec = Spec.model_validate({"task": TASK, before: first, "then": [{"merge": merge}]})
        section = resolve_stage(spec, 1, "r.1", {"width": 3}).merge
        assert section is not None
        assert section.sources == (own or sources)
        assert section.model == ({} if own else {"width": 3})  # named sources do not inherit arguments


def test_a_merge_after_a_search_includes_its_final_model_since_trials_were_stopped_early() -> None:
    search = {"workers": 1, "space": {"optimizer.lr": {"log": [0.1, 1]}}}
    then = [{"search": search}, {"merge": {"workers": 1}}]
    section = resolve_stage(
        Spec.model_validate({"task": TASK, "train": {"workers": 1}, "then": then}), 2, "r.2", {}
    ).merge
    assert section is not None
    assert (section.sources, section.base) == (["run:r.2", "search:r.2/top:8"], "start:r.2")


def test_an_ensemble_source_without_arguments_does_not_inherit_anothers(tmp_path: Path) -> None:
    files = {"narrow": {"width": 3}, "plain": {}}
    for name, arguments in files.items():
        save_model(GoodTask().model(**arguments), str(tmp_path / f"{name}.safetensors"))
    sources = [
        {"path": str(tmp_path / "narrow.safetensors"), "model": files["narrow"]},
        str(tmp_path / "plain.safetensors"),
    ]
    merge = {"workers": 1, "sources": sources, "method": "ensemble"}
    spec = check({"task": "tests.support.invalid_tasks:Good", "state": str(tmp_path / "runs"), "merge": merge})
    section = resolve_merge_sources(spec).merge
    assert section is not None
    assert [source.model for source in section.sources if isinstance(source, SourceFile)] == [*files.values()]


def test_an_argument_that_changes_no_tensor_keeps_models_compatible(tmp_path: Path) -> None:
    torch.manual_seed(1)
    model = Dropping().model(3)
    sources = [
        {"path": str(tmp_path / f"{name}.safetensors"), "model": {"width": 3, "p": p}}
        for name, p in (("a", 0.1), ("b", 0.4))
    ]
    for source in sources:
        save_model(model, str(source["path"]))
    given = {
        "task": "tests.support.invalid_tasks:Dropping",
        "state": str(tmp_path / "runs"),
        "merge": {"workers": 1, "sources": sources},
    }
    section = resolve_merge_sources(check(given)).merge
    assert section is not None
    assert section.model == {"width": 3, "p": 0.1}
