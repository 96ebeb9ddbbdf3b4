"""The behavior version: new runs record the current one, and stored runs without one read as version 1."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.errors import UnsupportedRelease
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.stored_specs import parse_stored, read_stored
from ripieno.orchestrator.runs.lifecycle.existing_run_detection import SpecMismatch, find_existing_run
from ripieno.orchestrator.runs.lifecycle.run_folder_creation import build_start_record, create_run_folder
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.search.federated.trial_parameters import build_federated_settings
from ripieno.orchestrator.spec import Spec, SpecInvalid
from ripieno.orchestrator.spec.multi_stage_specs import resolve_stage
from ripieno.orchestrator.spec.top_level_schema import BEHAVIOR
from tests.support.digits_runs import digits_spec


def store(spec: Spec, stored: dict[str, Any]) -> Path:
    """Begin a run whose journal holds `stored` as its spec."""
    files = create_run_folder(spec, "stored")
    with closing(FileJournal(files.journal, files.run)) as journal:
        journal.append(build_start_record(spec, files.run)._replace(spec=stored))
    return files.path


def test_a_new_run_records_the_current_version(tmp_path: Path) -> None:
    spec = digits_spec(tmp_path)
    assert build_start_record(spec, "new").spec == {**spec.model_dump(mode="json"), "behavior": BEHAVIOR}
    assert read_stored(create_run_folder(spec, "new").spec).behavior == BEHAVIOR


def test_a_run_without_a_version_reads_as_1_and_its_command_still_finds_it(tmp_path: Path) -> None:
    spec = digits_spec(tmp_path)
    folder = store(spec, spec.model_dump(mode="json", exclude={"behavior": True, "times": {"snapshot_s"}}))
    assert read_run(folder).spec.behavior == 1
    assert find_existing_run(spec, folder.name) == folder


@pytest.mark.parametrize("behavior", [6, BEHAVIOR])
def test_a_federation_that_named_no_rule_is_found_if_it_ran_the_default_of_its_time(
    tmp_path: Path, behavior: int
) -> None:
    spec = Spec.model_validate({"task": "a:B", "state": str(tmp_path), "federate": {"workers": 1}})
    stored = spec.model_dump(mode="json")
    folder = store(spec, {**stored, "behavior": behavior, "federate": {**stored["federate"], "aggregation": "fedlaw"}})
    if behavior == BEHAVIOR:
        with pytest.raises(SpecMismatch, match=r"federate\.aggregation"):
            find_existing_run(spec, folder.name)
    else:
        assert find_existing_run(spec, folder.name) == folder


@pytest.mark.parametrize(("rule", "sent"), [("fedlaw", None), ("learned_step", "learned_step"), ("fedavg", "fedavg")])
def test_the_work_of_a_federated_trial_names_every_rule_but_the_earlier_default(rule: str, sent: str | None) -> None:
    search = {"method": "grid", "space": {"seed": {"choice": [0]}}}
    spec = Spec.model_validate({"task": "a:B", "federate": {"workers": 1, "aggregation": rule}, "search": search})
    section = build_federated_settings(spec).options["federate"]
    assert isinstance(section, dict)
    assert section.get("aggregation") == sent


def test_the_stages_of_a_stored_chain_keep_its_version() -> None:
    chain = parse_stored({"task": "a:B", "train": {"workers": 1}, "then": [{"train": {"workers": 2}}]})
    assert resolve_stage(chain, 1, "first", {}).behavior == 1


def test_a_newer_version_is_refused(tmp_path: Path) -> None:
    spec = digits_spec(tmp_path)
    newer = {**spec.model_dump(mode="json"), "behavior": BEHAVIOR + 1}
    with pytest.raises(UnsupportedRelease, match=f"behavior version {BEHAVIOR + 1}"):
        read_run(store(spec, {**newer, "unknown_key": 1}))
    with pytest.raises(SpecInvalid) as invalid:
        check(newer)
    assert [problem.keys for problem in invalid.value.problems] == [("behavior",)]
