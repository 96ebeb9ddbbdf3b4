"""AutoHAS's finalists continue the supernet's training: weights, optimizer state, schedule, budget and `start`."""

from math import cos, pi

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn
from torch.nn.functional import cross_entropy

from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.engine.worker_pools.in_process_pool import InlinePool
from ripieno.orchestrator.runs.preflight.option_conflicts import validate_spec
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.in_process_task_loading import LocalTask
from ripieno.orchestrator.search.autohas.strategy import supernet_search
from ripieno.orchestrator.search.verb_definition import SEARCH
from ripieno.trainers import Context, Split, run_kind
from ripieno.trainers.models.reserved_kwarg_names import COVERING
from ripieno.trainers.models.supernet_module import Supernet
from ripieno.trainers.rng_seeding import derive_seed
from ripieno.trainers.training.training_step import TrainingStep
from tests.search.test_supernet_search import SPACE, Xor, make_spec, search
from tests.support.message_assertions import Mentions

pytestmark = pytest.mark.integration

SUPERNET = {"width": 16, COVERING: []}
WIDTHS = {"model.width": {"choice": [4, 8, 16]}}


def train_supernet(optimizer, context):
    """Return the weights and the optimizer's state after three steps of the largest architecture."""
    state = run_kind("init", {}, {"model": SUPERNET, "optimizer": optimizer}, context)[0]
    for block in range(3):
        params = {"model": SUPERNET, "subnet": {"model": {"width": 16}}, "epoch": 0, "block": block, "batch_size": 16}
        gradient = run_kind("gradient", state, params, context)[0]["gradient"]
        params = {"model": SUPERNET, "optimizer": optimizer, "gradients": [0], "samples": [16], "keep_mean": False}
        state = run_kind("aggregate", {**state, "gradient.0": gradient}, params, context)[0]
    return state


def take_steps(model, optimizer, batches, context):
    for indices in batches:
        inputs, targets = context.dataset(Split.TRAIN)[indices]
        optimizer.zero_grad()
        cross_entropy(model(inputs), targets).backward()
        optimizer.step()


@pytest.mark.parametrize(
    ("name", "options", "has_state"),
    [
        ("AdamW", {}, True),
        ("AdamW", {"fused": True}, True),
        ("SGD", {"momentum": 0.9}, True),
        ("Adafactor", {}, False),  # its factored state cannot be sliced
    ],
)
def test_a_finalist_equals_a_plain_loop_that_narrows_its_model_and_optimizer(name, options, has_state):
    context, settings = Context(Xor(), 0), {"name": name.lower(), "lr": 0.05, **options}
    params = {"model": {"width": 4}, "supernet": SUPERNET, "optimizer": settings, "number": 0, "validation": None}
    state = train_supernet(settings, context)
    for first, end in ((0, 0.02), (0.02, 0.05)):
        state = run_kind("trial", state, {**params, "batch_size": 16, "start": first, "end": end}, context)[0]

    wide, narrow = context.new_model({"width": 16}).module, Xor().model(width=4)
    before, after = (getattr(torch.optim, name)(model.parameters(), lr=0.05, **options) for model in (wide, narrow))
    take_steps(wide, before, context.order(0).split(16)[:3], context)
    for whole, part in zip(wide.parameters(), narrow.parameters(), strict=True):
        region = tuple(map(slice, part.shape))
        part.data = whole.data[region].clone()
        if has_state:
            after.state[part] = {key: (t[region] if t.dim() else t).clone() for key, t in before.state[whole].items()}
    take_steps(narrow, after, context.with_seed(derive_seed(0, "trial", 0)).order(0).split(16)[:5], context)
    trained = context.model({"width": 4}).layout.to_state_dict(state["weights"])
    torch.testing.assert_close(trained, dict(narrow.state_dict()))


def list_learning_rates(spec, monkeypatch):
    """Return the rate of each step of the shared training, and of the winner's."""
    shared, final, apply = [], [], TrainingStep.apply_gradient
    execute = LocalTask(spec).execute(MemoryValues())

    def record_final(step, progress):
        final.append(step.optimizer.param_groups[0]["lr"])
        apply(step, progress)

    def record_shared(work):
        outputs, metrics = execute(work)
        shared.extend([metrics["learning_rate"]] if work.kind == "aggregate" else [])
        return outputs, metrics

    monkeypatch.setattr(TrainingStep, "apply_gradient", record_final)
    for _ in run_event_loop(build_core(spec, ready=True), InlinePool(spec.search.max_worker_count, record_shared)):
        pass
    return shared, final


@pytest.mark.parametrize(("length", "workers"), [("100%", 1), (200, 1), ("100%", 2)])
@pytest.mark.usefixtures("accepts_chance")
def test_one_schedule_spans_the_search_and_the_winners_training(length, workers, tmp_path, monkeypatch):
    schedule = {"name": "CosineAnnealingLR", "T_max": length}
    spec = make_spec(tmp_path, {"trainings": 1}, epochs=2, workers=workers, learning_rate_schedule=schedule)
    shared, final = list_learning_rates(spec, monkeypatch)
    positions = [*range(0, workers * len(shared), workers)]
    positions += range(workers * len(shared), workers * len(shared) + len(final))
    cosine = [0.03 * (1 + cos(pi * position / (positions[-1] + 1))) / 2 for position in positions]
    assert shared + final == pytest.approx(cosine, abs=5e-4)


def test_a_large_budget_gives_the_winner_two_trainings_and_three_quarters_of_the_schedule(tmp_path, monkeypatch):
    monkeypatch.setattr(supernet_search, "USEFUL_SEARCH_STEPS", 100)
    schedule = {"name": "CosineAnnealingLR", "T_max": "100%"}
    spec = make_spec(tmp_path, {"trainings": 5}, space=WIDTHS, epochs=0.4, learning_rate_schedule=schedule)
    shared, final = list_learning_rates(spec, monkeypatch)
    assert [shared[-1], final[0]] == pytest.approx([0.03 * (1 + cos(pi * step / 40)) / 2 for step in (9, 10)])
    assert len(final) == 80


@pytest.mark.parametrize(
    ("autohas", "keys"), [({"trainings": 1}, {}), ({"retrain": False}, {"budget_steps": 303, "epochs": 5})]
)
def test_one_training_is_enough_to_find_and_train_the_only_good_architecture(autohas, keys, tmp_path):
    outcome, recorder = search(make_spec(tmp_path, autohas, **{"validate_every": 5, **keys}))
    model = Xor().model()
    model.load_state_dict(load_file(outcome.folder / "model.safetensors"))
    inputs, targets = Xor().data("test").tensors
    assert (model.eval()(inputs).argmax(1) == targets).float().mean() > 0.8  # the others stay below 0.7
    assert recorder.count_steps() == pytest.approx(303, rel=0.02)


@pytest.mark.parametrize(
    ("autohas", "space", "continues"),
    [
        ({}, WIDTHS, True),
        ({"retrain": True}, WIDTHS, False),
        ({}, SPACE, False),
        ({"retrain": False}, SPACE, True),
    ],
)
@pytest.mark.usefixtures("accepts_chance")
def test_searches_over_sizes_continue_by_default(autohas, space, continues, tmp_path):
    spec = make_spec(tmp_path, {"trainings": 2, **autohas}, space=space, epochs=0.3)
    _, recorder = search(spec)
    (trial,) = (one.work for one in recorder.results if one.work.kind == "trial")
    assert bool(trial.inputs) is continues


def test_a_reused_architecture_starts_from_its_initial_buffers():
    built = []

    def build(arguments):
        built.append(nn.Sequential(nn.Linear(2, arguments["width"]), nn.InstanceNorm1d(3, track_running_stats=True)))
        return built[-1]

    supernet = Supernet(build, [{"width": 4}])
    for width in (2, 4, 2, 4, 2):
        supernet.select({"width": width})
        model = supernet.bind()
        assert not model[1].running_mean.any()
        model(torch.randn(5, 3, 2))
        assert model[1].running_mean.any()
    assert len(built) == 3


class FrozenXor(Xor):
    def model(self, width=16, activation="relu"):
        model = super().model(width, activation)
        model[0].requires_grad_(False)
        return model


def save_checkpoint(folder, width):
    torch.manual_seed(5)
    save_file(Xor().model(width).state_dict(), file := folder / "pretrained.safetensors")
    return str(file)


@pytest.mark.usefixtures("accepts_chance")
def test_the_winner_is_a_slice_of_the_pretrained_weights(tmp_path):
    file, autohas = save_checkpoint(tmp_path, 16), {"trainings": 1, "cost": {"parameters": 60, "limit": True}}
    spec = make_spec(tmp_path, autohas, space=WIDTHS, start=file, epochs=1, optimizer={"name": "sgd", "lr": 1e-9})
    assert [*validate_spec(spec), *SEARCH.preflight(spec, Context(Xor(), 0))] == []
    winner, pretrained = load_file(search(spec)[0].folder / "model.safetensors"), load_file(file)
    torch.testing.assert_close(winner["0.weight"], pretrained["0.weight"][:8])
    torch.testing.assert_close(winner["3.weight"], pretrained["3.weight"][:, :8])


@pytest.mark.parametrize(("task", "width", "facts"), [(Xor, 8, "'width': 16 … 0.weight"), (FrozenXor, 16, "0.weight")])
def test_a_checkpoint_that_the_supernet_cannot_take_is_rejected(task, width, facts, tmp_path):
    spec = make_spec(tmp_path, {"trainings": 1}, space=WIDTHS, start=save_checkpoint(tmp_path, width))
    (violation,) = SEARCH.preflight(spec, Context(task(), 0))
    assert (violation.paths[0], violation.message) == (("search", "start"), Mentions(facts))


@pytest.mark.parametrize(
    ("autohas", "keys", "rejected"),
    [
        ({"retrain": False, "weights": "kept"}, {}, "retrain"),
        ({"retrain": False, "updates": 5}, {}, "updates"),
        ({"retrain": True}, {"start": "model.safetensors"}, "start"),
        ({"updates": 5}, {"start": "model.safetensors"}, "start"),
    ],
)
def test_options_that_need_a_continued_supernet_are_rejected_without_one(autohas, keys, rejected, tmp_path):
    assert [violation.paths[0][-1] for violation in validate_spec(make_spec(tmp_path, autohas, **keys))] == [rejected]


def test_retraining_does_not_fit_into_one_training(tmp_path):
    (violation,) = SEARCH.preflight(make_spec(tmp_path, {"trainings": 1, "retrain": True}), Context(Xor(), 0))
    assert violation.message == Mentions("budget … trainings")
