"""The dry run, for every verb and stage."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import torch

from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.spec import SpecInvalid
from ripieno.trainers import rng_seeding
from tests.support.invalid_tasks import Large
from tests.support.message_assertions import Mentions

TASKS = "tests.support.invalid_tasks"
SGD = {"name": "sgd", "lr": 0.1}
SPACE = {"optimizer.lr": {"log": [0.01, 0.1]}}

VERBS: Mapping[str, Mapping[str, Any]] = {
    "train": {"train": {"workers": 2, "batch_size": 4}},
    "federate": {"federate": {"workers": 2, "clients": 2, "proxy": {"samples": 6}}},
    "search": {"search": {"workers": 2, "space": SPACE, "trials": 3}},
    "merge": {"merge": {"workers": 2, "parents": {"count": 2}}},
}


def problems(task: str, tmp_path: Path, **spec: Any) -> list[str]:
    given = {"task": f"{TASKS}:{task}", "state": str(tmp_path / "runs"), **spec}
    try:
        check(given)
    except SpecInvalid as invalid:
        return [problem.message for problem in invalid.problems]
    return []


OF_ANY_VERB = [
    (
        "MissingTestLabel",
        "task: MissingTestLabel.data(test) … -1 … 17 … 3 … 0",
    ),
    ("Table", "task: Table.data(train) … DataFrame … TensorDataset"),
    ("AllSplits", "task: AllSplits.data(train) … __len__"),
    ("EmptyCell", "task: EmptyCell.data(test) … 17 … loss"),
    ("BuggyMetric", "task: BuggyMetric.metrics() … TypeError: list"),
    (
        "StringMetric",
        "task: StringMetric.metrics … float32 [3, 3 … 'confusion' … number",
    ),
    ("NoneMetric", "task: NoneMetric.metrics … mapping"),
    ("EmptyTrain", "task: EmptyTrain.data(train)"),
    ("Streamed", "task: Streamed.data(train) … IterableDataset"),
    ("Loaded", "task: Loaded.data(train) … DataLoader"),
    ("Nothing", "task: Nothing.data(train) … __len__ … __getitem__"),
    ("WithoutLength", "task: WithoutLength.data(train) … __len__"),
    ("Uneven", "task … Uneven.data(train) … RuntimeError"),
    ("MutatingCollate", "task: MutatingCollate.collate() … pop()"),
    ("Shrinking", "task: Shrinking.order(): Task.order … int64 [39 … 40"),
    ("Unseeded", "task: Unseeded.order() … epoch"),
    ("Double", "task: Double.loss() … RuntimeError: mat1 … mat2"),
    ("MixedDtypes", "train.model: MixedDtypes.model() … 0.weight"),
    ("WordParameter", "train.model: WordParameter.model() … torch.uint16"),
    ("Lazy", "train.model: Lazy.model() … 0.weight"),
    ("NoModule", "train.model: NoModule.model() … torch.nn.Module"),
    ("CachedModel", "task: CachedModel.model() … 0.weight"),
    ("Centered", "task: Centered.loss() … self.centres … Centered.model()"),
    (
        "InputGradients",
        "task: InputGradients.metrics() … no_grad()",
    ),
    ("PerSample", "task: PerSample.loss() … 4 … mean()"),
    ("Detached", "task: Detached.loss() … detach()"),
    ("Plain", "task: Plain.loss() … float"),
    ("NotANumber", "task: NotANumber.loss() … nan"),
    ("OddWeight", "task: OddWeight.loss(): Task.loss … -1 … 0"),
    ("FailingSummary", "task: FailingSummary.summary() … ValueError … y_true"),
    ("Raises", "task: Raises.data(train) … FileNotFoundError … train.parquet"),
    ("Exits", "task: Exits.loss() … SystemExit: 3"),
]


@pytest.mark.parametrize(("task", "facts"), OF_ANY_VERB)
def test_errors_that_would_end_a_run_are_reported_before_it(task: str, facts: str, tmp_path: Path) -> None:
    messages = problems(task, tmp_path, **VERBS["train"])
    assert Mentions(facts) in messages


def test_a_nondeterministic_operation_is_reported_only_where_it_would_be_refused(tmp_path: Path) -> None:
    audited = {"train": {**VERBS["train"]["train"], "audit_every": 5}}
    for spec in ({**VERBS["train"], "deterministic": "strict"}, audited):
        messages = problems("Nondeterministic", tmp_path, **spec)
        assert Mentions("task: Nondeterministic.loss() … RuntimeError: put_") in messages
    assert not problems("Nondeterministic", tmp_path, **VERBS["train"])


@pytest.mark.parametrize("verb", VERBS)
@pytest.mark.parametrize("task", ["MissingTestLabel", "BuggyMetric", "Streamed", "Lazy", "Detached"])
def test_every_verb_has_a_dry_run(verb: str, task: str, tmp_path: Path) -> None:
    assert problems(task, tmp_path, **VERBS[verb])


@pytest.mark.parametrize("verb", VERBS)
@pytest.mark.parametrize("task", ["Good", "EmptyTest", "OneTest", "FilledCell"])
def test_a_valid_task_passes_and_torch_settings_are_unchanged(
    verb: str, task: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rng_seeding, "_claimed", False)  # an earlier test's worker may have claimed them
    before = torch.get_rng_state(), torch.get_num_threads(), torch.are_deterministic_algorithms_enabled()
    assert problems(task, tmp_path, **VERBS[verb]) == []
    state, threads, refused = before
    assert torch.equal(torch.get_rng_state(), state)
    assert (torch.get_num_threads(), torch.are_deterministic_algorithms_enabled()) == (threads, refused)


@pytest.mark.parametrize(("fewest", "sizes"), [(1, {2}), (3, {2, 8})])
def test_a_large_model_is_dry_run_on_two_samples_if_they_suffice(
    fewest: int, sizes: set[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Large, "fewest", fewest)
    monkeypatch.setattr(Large, "given", [])
    assert problems("Large", tmp_path, train={"workers": 2}) == []
    assert set(Large.given) == sizes


@pytest.mark.parametrize(
    ("spec", "keys"),
    [
        ({"search": {**VERBS["search"]["search"], "metric": "f1"}}, "search.metric"),
        ({"merge": {**VERBS["merge"]["merge"], "metric": "f1"}}, "merge.metric"),
        ({"train": {"workers": 1, "early_stopping": {"metric": "f1"}}}, "train.early_stopping.metric"),
        ({"train": {"workers": 1, "checkpoints": {"best": {"metric": "f1"}}}}, "train.checkpoints.best.metric"),
        (
            {**VERBS["train"], "then": [{"search": {**VERBS["search"]["search"], "metric": "f1"}}]},
            "then.0.search.metric",
        ),
    ],
)
def test_an_unknown_selection_metric_is_rejected(spec: Mapping[str, Any], keys: str, tmp_path: Path) -> None:
    known = "which OwnMetric.metrics() does not return. Allowed: precision, recall."
    assert f"{keys} is f1, {known}" in problems("OwnMetric", tmp_path, **spec)


@pytest.mark.parametrize("verb", ["search", "merge"])
def test_the_selection_metric_may_be_missing_from_some_batches(verb: str, tmp_path: Path) -> None:
    assert problems("RareMetric", tmp_path, **{verb: {**VERBS[verb][verb], "metric": "recall"}}) == []


@pytest.mark.parametrize("verb", ["search", "merge"])
def test_selection_by_accuracy_is_rejected_if_the_default_metrics_lack_it(verb: str, tmp_path: Path) -> None:
    (messages,) = problems("Price", tmp_path, **{verb: {**VERBS[verb][verb], "metric": "accuracy"}})
    assert messages == f"{verb}.metric is accuracy, which Price.metrics() does not return. Allowed: loss."


def test_a_task_without_accuracy_is_selected_by_loss_by_default(tmp_path: Path) -> None:
    common = {"task": f"{TASKS}:Price", "state": str(tmp_path / "runs")}
    found = check({**common, **VERBS["merge"], "then": [VERBS["search"]]})
    assert found.merge is not None
    assert found.then[0].search is not None
    assert [(by.metric, by.direction) for by in (found.merge, found.then[0].search)] == [("loss", "min")] * 2


def test_the_default_loss_is_never_maximized(tmp_path: Path) -> None:
    search = VERBS["search"]["search"]
    (message,) = problems("Price", tmp_path, search={**search, "mode": "max"})
    assert "search.metric" in message
    assert problems("Price", tmp_path, search={**search, "mode": "min"}) == []


@pytest.mark.parametrize("metric", ["recall", "auc", "loss"])
def test_selection_may_use_a_whole_split_metric(metric: str, tmp_path: Path) -> None:
    search = {**VERBS["search"]["search"], "metric": metric}
    assert problems("WeightedLoss", tmp_path, search=search) == []
    assert problems("WeightedLoss", tmp_path, **VERBS["federate"]) == []


def test_selection_requires_validation_data(tmp_path: Path) -> None:
    (messages,) = problems("EmptyValidation", tmp_path, **VERBS["search"])
    assert messages == (Mentions("search.metric … validation … EmptyValidation.data(validation)"))
    assert problems("EmptyValidation", tmp_path, **VERBS["train"]) == []


def test_an_ensemble_needs_a_target_for_each_output(tmp_path: Path) -> None:
    merge = {"workers": 1, "parents": {"count": 2}, "metric": "loss", "mode": "min", "method": "ensemble"}
    (messages,) = problems("Regression", tmp_path, merge=merge)
    assert messages == (Mentions("merge.method … ensemble … 8, 3 … 8, 1"))
    assert problems("Price", tmp_path, merge=merge) == []
    assert problems("Regression", tmp_path, merge={**merge, "method": "uniform"}) == []


def test_negative_flips_need_classes(tmp_path: Path) -> None:
    merge = {"workers": 1, "parents": {"count": 2}, "metric": "loss", "mode": "min", "negative_flips": 0.01}
    (messages,) = problems("Regression", tmp_path, merge=merge)
    assert messages == Mentions("merge.negative_flips … floats … classification")
    assert problems("DictOutput", tmp_path, merge=merge) == [Mentions("merge.negative_flips … dict … tensor")]
    assert problems("Good", tmp_path, merge=merge) == []


def test_an_optimizer_that_cannot_step_the_model_is_reported_at_its_key(tmp_path: Path) -> None:
    (messages,) = problems("Good", tmp_path, train={"workers": 1, "optimizer": {"name": "muon", "lr": 0.1}})
    assert messages == Mentions("train.optimizer.name … 'muon': optimizer 'muon'")
    assert messages == Mentions("train.optimizer.name … optimizer … 2D")


@pytest.mark.parametrize("verb", VERBS)
def test_freeze_patterns_must_match_parameters(verb: str, tmp_path: Path) -> None:
    (messages,) = problems("Good", tmp_path, **{verb: {**VERBS[verb][verb], "frozen": ["0.weight", "encoder.*"]}})
    assert messages == Mentions(f"{verb}.frozen … 'encoder.*' … 0.weight, 0.bias, 2.weight, 2.bias")
    nothing_learns, *_ = problems("Good", tmp_path, **{verb: {**VERBS[verb][verb], "frozen": ["*"]}})
    assert nothing_learns == Mentions("task … detach()")


def test_a_schedule_that_ends_before_the_run_is_refused(tmp_path: Path) -> None:
    def messages(steps: int, quorum: str = "full", per: str = "round") -> list[str]:
        schedule = {"name": "OneCycleLR", "max_lr": 0.5, "total_steps": steps, "per": per}
        train = {"workers": 2, "batch_size": 4, "epochs": 3, "quorum": quorum, "learning_rate_schedule": schedule}
        return problems("Good", tmp_path, train=train)

    assert messages(14) == []  # 10 gradients an epoch make 15 rounds of two, the first of them before any step
    assert messages(13) == [Mentions("train.learning_rate_schedule: 'OneCycleLR' … 13 … 14")]
    assert messages(2, per="epoch") == []
    assert messages(1, per="epoch") != []


@pytest.mark.parametrize(
    ("task", "name", "choice", "facts"),
    [
        ("FailsAtOneWidth", "model.width", [4, 5], "model.width=5, FailsAtOneWidth.loss() … RuntimeError"),
        ("Normed", "batch_size", [8, 1], "batch_size=1, Normed.loss() … ValueError … 1"),
        ("Good", "optimizer.name", ["sgd", "muon"], "optimizer.name='muon' … 'muon'"),
    ],
)
def test_an_untrainable_part_of_the_space_is_reported_with_that_part(
    task: str, name: str, choice: list[Any], facts: str, tmp_path: Path
) -> None:
    (messages,) = problems(task, tmp_path, search={"workers": 1, "space": {name: {"choice": choice}}})
    assert messages == Mentions(f"search.space … {facts}")


def test_an_exception_on_the_cpu_might_not_occur_on_a_gpu(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    resources = {"per_worker": {"gpu": 1}}
    assert problems("Double", tmp_path, **VERBS["train"], resources=resources) == []
    assert "RuntimeError" in caplog.text
    assert problems("Detached", tmp_path, **VERBS["train"], resources=resources) != []


def test_a_model_too_large_for_any_machine_is_never_built(tmp_path: Path) -> None:
    (messages,) = problems("Good", tmp_path, train={"workers": 1, "model": {"width": 10**12}})
    assert messages == Mentions("train.model: Good.model(width=1000000000000) … 36,000.0")
    offload = {"deepspeed": {"config": {"zero_optimization": {"offload_optimizer": {"device": "cpu"}}}}}
    (messages,) = problems("Good", tmp_path, train={"workers": 1, "model": {"width": 10**12}, "trainer": offload})
    assert messages == Mentions("train.model: Good.model(width=1000000000000) … 36,000.0 GB … 108,000.0 GB")


def test_unused_labels_may_be_missing(tmp_path: Path) -> None:
    assert problems("Unlabeled", tmp_path, **VERBS["train"]) == []


def test_a_federation_reports_why_it_cannot_read_the_labels(tmp_path: Path) -> None:
    assert problems("UnreadableValidation", tmp_path, **VERBS["federate"]) == [
        Mentions("federate.aggregation … OSError … 13.png"),
        Mentions("data(validation) … OSError … 13.png"),
    ]
    assert problems("EmptyValidation", tmp_path, **VERBS["federate"]) == [
        Mentions("task: EmptyValidation.data(validation)")
    ]
