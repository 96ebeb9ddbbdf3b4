"""New specs record today's format, and those of earlier formats keep their meaning."""

from __future__ import annotations

import json
import tomllib
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from packaging.version import Version

import ripieno
from ripieno._shared.run_format import FORMAT
from ripieno.cluster.worker_connections import SessionCredentials
from ripieno.orchestrator.engine.journal.file_journal import FileJournal
from ripieno.orchestrator.errors import UnsupportedRelease
from ripieno.orchestrator.federate.verb_definition import build_settings
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.stored_specs import parse_stored, read_format, read_stored, upgrade
from ripieno.orchestrator.runs.lifecycle.existing_run_detection import SpecMismatch, find_existing_run
from ripieno.orchestrator.runs.lifecycle.run_folder_creation import build_start_record, create_run_folder
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runs.preflight.user_code_checks import _report_from_worker
from ripieno.orchestrator.runs.preflight.validate_spec import check_statically
from ripieno.orchestrator.runtime.workers.worker_main_loop import WorkerSettings
from ripieno.orchestrator.runtime.workers.worker_process_setup import TaskSettings, init_worker_context
from ripieno.orchestrator.search.federated.trial_parameters import build_federated_settings
from ripieno.orchestrator.search.spec_validation import continues_supernet, uses_supernet
from ripieno.orchestrator.spec import Federate, Spec, SpecInvalid
from ripieno.orchestrator.spec.multi_stage_specs import resolve_stage
from tests.compat.stored_releases import ALL, RELEASES
from tests.support.digits_runs import digits_spec


def store(spec: Spec, stored: dict[str, Any]) -> Path:
    """Begin a run whose journal holds `stored` as its spec."""
    files = create_run_folder(spec, "stored")
    with closing(FileJournal(files.journal, files.run)) as journal:
        journal.append(build_start_record(spec, files.run)._replace(spec=stored))
    return files.path


SIZES = {"workers": 1, "space": {"model.width": {"choice": [4, 8]}}}
RATES = {"workers": 1, "space": {"optimizer.lr": {"log": [0.01, 0.1]}}}


def parse(number: int, **keys: Any) -> Any:
    return parse_stored({"task": "a:B", "behavior": number, **keys})


def test_a_new_run_records_todays_format(tmp_path: Path) -> None:
    spec = digits_spec(tmp_path)
    stored: Any = build_start_record(spec, "new").spec
    assert (read_format(stored), upgrade(stored)) == (FORMAT, stored)
    assert read_stored(create_run_folder(spec, "new").spec) == spec


@pytest.mark.parametrize(("stored", "number"), [({}, 1), ({"behavior": 7}, 7), ({"format": FORMAT}, FORMAT)])
def test_the_format_is_read_under_both_names(stored: dict[str, int], number: int) -> None:
    assert read_format(stored) == number


def test_a_newer_format_is_refused(tmp_path: Path) -> None:
    spec = digits_spec(tmp_path)
    newer = {**spec.model_dump(mode="json"), "format": FORMAT + 1}
    with pytest.raises(UnsupportedRelease, match=f"format {FORMAT + 1}"):
        read_run(store(spec, {**newer, "unknown_key": 1}))
    with pytest.raises(SpecInvalid) as invalid:
        check(newer)
    assert [problem.keys for problem in invalid.value.problems] == [("format",)]


@pytest.mark.parametrize("number", range(1, FORMAT))
def test_a_stored_spec_is_accepted_from_a_user_and_means_the_same(number: int) -> None:
    stages = [{"federate": {"workers": 1}}, {"search": RATES}]
    stored = {"task": "a:B", "behavior": number, "seed": 5, "train": {"workers": 2}, "then": stages}
    before = json.dumps(stored)
    spec = parse_stored(stored)
    assert check_statically(stored) == spec == parse_stored(spec.model_dump(mode="json"))
    assert json.dumps(stored) == before


@pytest.mark.parametrize("damaged", [{"train": 3}, {"then": [3]}, {"federate": {"proxy": 3}}, {"behavior": "x"}])
def test_a_damaged_spec_of_an_earlier_format_is_reported(damaged: dict[str, Any]) -> None:
    with pytest.raises(SpecInvalid):
        check_statically({"task": "a:B", "behavior": 1, **damaged})


@pytest.mark.parametrize(("number", "seed"), [(7, 5), (8, 0)])
def test_the_splits_stay_those_of_the_run(number: int, seed: int) -> None:
    chain = parse(number, seed=5, train={"workers": 1}, then=[{"train": {"workers": 2}}])
    assert chain.splits.seed == resolve_stage(chain, 1, "first", {}).splits.seed == seed


@pytest.mark.parametrize(("number", "expected"), [(1, ("central", False)), (2, ("auto", False)), (3, ("auto", True))])
def test_training_keeps_its_exchange_and_its_retries(number: int, expected: tuple[str, bool]) -> None:
    train = parse(number, train={"workers": 2}).train
    assert (train.exchange, train.waits_for_retries) == expected


@pytest.mark.parametrize(("number", "is_earlier"), [(2, True), (3, False)])
def test_a_federation_keeps_its_weighting_its_proxy_and_its_clients_samples(number: int, is_earlier: bool) -> None:
    federate = {"workers": 1, "clients_per_round": 2, "personal": ["head"], "draw": {"by": "samples"}}
    settings = build_settings(parse(number, federate=federate))
    assert settings.rule["name"] == "learned_step"
    assert settings.equal_weights is settings.proxy["balanced"] is is_earlier
    assert (settings.client_evaluation is None) is is_earlier


@pytest.mark.parametrize(("number", "rule"), [(6, "fedlaw_checked"), (7, "learned_step")])
def test_the_trials_of_a_federated_search_keep_the_label_of_their_rule(number: int, rule: str) -> None:
    spec = parse(number, search={"workers": 1, "method": "grid", "space": {"federate.rounds": {"choice": [1, 2]}}})
    assert Federate.model_validate(build_federated_settings(spec).options["federate"]).method == rule


@pytest.mark.parametrize(("number", "expected"), [(1, (False, False)), (6, (True, False)), (7, (True, True))])
def test_autohas_keeps_its_way_of_sharing_weights(number: int, expected: tuple[bool, bool]) -> None:
    spec = parse(number, search={**SIZES, "method": "autohas"})
    assert (uses_supernet(spec), continues_supernet(spec)) == expected


@pytest.mark.parametrize(("number", "trials"), [(2, 27), (3, 100_000)])
def test_a_search_with_a_budget_keeps_its_limit_of_trials(number: int, trials: int) -> None:
    assert parse(number, search={**RATES, "budget_s": 60}).search.trials == trials


@pytest.mark.parametrize(
    ("keys", "number", "differing"),
    [
        ({"train": {"workers": 2}}, 1, ()),
        ({"federate": {"workers": 1}}, 2, ()),
        ({"search": {**RATES, "budget_s": 60}}, 2, ()),
        ({"search": {**SIZES, "method": {"autohas": {"cost": {"flops": 9, "limit": True}}}}}, 6, ()),
        ({"federate": {"workers": 1, "aggregation": "learned_step"}}, 6, ("federate.aggregation",)),
    ],
)
def test_the_unchanged_command_of_an_earlier_run_finds_it(
    tmp_path: Path, keys: dict[str, Any], number: int, differing: tuple[str, ...]
) -> None:
    requested = Spec.model_validate({"task": "a:B", "state": str(tmp_path), **keys})
    written = {"federate": {"workers": 1}} if differing else keys
    stored = parse(number, state=str(tmp_path), **written).model_dump(mode="json", exclude={"format"})
    folder = store(requested, {**stored, "behavior": number})
    if differing:
        with pytest.raises(SpecMismatch) as mismatch:
            find_existing_run(requested, folder.name)
        assert mismatch.value.differing == differing
    else:
        assert find_existing_run(requested, folder.name) == folder


@pytest.mark.parametrize("number", [8, FORMAT])
@pytest.mark.parametrize(
    "keys",
    [
        {"command": {"args": ["true"]}},
        {"flower": {"workers": 1}},
        {"search": {**RATES, "objective": "a:b", "metric": "loss"}},
    ],
    ids=["command", "flower", "objective"],
)
def test_a_stored_program_loses_the_determinism_that_never_applied(number: int, keys: dict[str, Any]) -> None:
    assert parse_stored({"format": number, "deterministic": "strict", **keys}) == Spec.model_validate(keys)


def test_a_run_keeps_its_determinism_unless_the_command_names_another(tmp_path: Path) -> None:
    spec = Spec.model_validate({"task": "a:B", "state": str(tmp_path), "train": {"workers": 1}})
    folder = store(spec, {**spec.model_dump(mode="json"), "deterministic": "strict"})
    assert find_existing_run(spec, folder.name) == folder
    with pytest.raises(SpecMismatch) as mismatch:
        find_existing_run(spec.model_copy(update={"deterministic": "off"}), folder.name)
    assert mismatch.value.differing == ("deterministic",)


def test_a_run_of_todays_format_gets_no_earlier_default(tmp_path: Path) -> None:
    spec = Spec.model_validate({"task": "a:B", "state": str(tmp_path), "federate": {"workers": 1}})
    stored = spec.model_dump(mode="json")
    folder = store(spec, {**stored, "federate": {**stored["federate"], "aggregation": "fedlaw"}})
    with pytest.raises(SpecMismatch, match=r"federate\.aggregation"):
        find_existing_run(spec, folder.name)


def test_a_worker_refuses_the_engine_of_another_release() -> None:
    sent = json.loads(
        WorkerSettings(SessionCredentials("", "", "", ""), "w", training=TaskSettings("a:B", 0)).to_json()
    )
    del sent["training"]["format"]
    sent["training"]["compute"]["behavior"] = 7
    training: Any = WorkerSettings.from_json(json.dumps(sent)).training
    with pytest.raises(ValueError, match="release"):
        init_worker_context(training)


def test_the_check_of_a_task_refuses_the_engine_of_another_release() -> None:
    folder: Any = None
    (violation,) = _report_from_worker(folder, {"task": "a:B", "train": {"workers": 1}, "behavior": 7}).violations
    assert "release" in violation.message


def test_the_version_is_newer_than_every_recorded_release():
    assert (
        tomllib.loads((RELEASES.parents[2] / "pyproject.toml").read_text())["project"]["version"] == ripieno.__version__
    )
    assert {folder.name for folder in RELEASES.iterdir()} == set(ALL)
    assert all(Version((RELEASES / name / "version.txt").read_text()) < Version(ripieno.__version__) for name in ALL)
