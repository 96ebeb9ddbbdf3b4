"""Users' programs, the zoo and the gallery give the same results with the cache of frozen blocks as without it."""

from functools import partial, wraps
from unittest.mock import patch

import pytest
import torch
import yaml

from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.worker_pools.event_loop import run_event_loop
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.runtime.workers.work_item_execution import make_executor
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import Context, Split, fingerprint, load_task
from ripieno.trainers.data.batch_collation import CPU
from ripieno.trainers.model_execution_options import ComputeOptions, FrozenCacheOptions
from ripieno.trainers.training.frozen_cache.block_calls import FrozenBlocks
from tests.spec.test_gallery import GALLERY
from tests.support import standin
from tests.support.digits_runs import make_deterministic_pool
from tests.support.frozen_user_tasks import MODELS, Program, Transformers
from tests.trainers.test_frozen_cache import list_refusals, make_context, run_trial, skipped  # noqa: F401
from tests.trainers.zoo.model_case import CaseTask
from tests.trainers.zoo.test_plain_loop_equality import TRAINED

VERBS = "train", "search", "federate", "merge"


def require_same_trials(make_task, **options):
    """Compare two trials in a row, so that the second finds the first one's outputs."""
    cached, plain = make_context(make_task(), **options), Context(make_task(), 0)
    for end in (1, 3):
        (got, scores), (expected, plain_scores) = (run_trial(context, end=end) for context in (cached, plain))
        torch.testing.assert_close(got["weights"], expected["weights"], rtol=1e-5, atol=1e-5)
        assert scores == pytest.approx(plain_scores, rel=1e-4)
    return cached


@pytest.mark.parametrize(
    "kind",
    [pytest.param(kind, marks=[pytest.mark.integration] * issubclass(MODELS[kind], Transformers)) for kind in MODELS],
)
def test_a_program_has_the_plain_result(kind):
    require_same_trials(partial(Program, kind))


@pytest.mark.parametrize("kind", ["Probe", "Encoder"])
@pytest.mark.parametrize(("count", "held_out", "batch_size"), [(1, 1, 8), (2, 3, 1), (9, 2, 2)])
def test_tiny_splits_and_examples(kind, count, held_out, batch_size):
    require_same_trials(partial(Program, kind, count, held_out), batch_size=batch_size)


@pytest.mark.parametrize("kind", ["LazyPositions", "LongContext", "TargetsOfEqualWidth", "SometimesInEvalMode"])
def test_bits_do_not_depend_on_a_workers_earlier_passes(kind):
    resumed = {}
    for half in range(4):
        resumed = run_trial(make_context(Program(kind)), inputs=resumed, start=half / 2, end=(half + 1) / 2)[0]
    assert fingerprint(resumed["weights"]) == fingerprint(run_trial(make_context(Program(kind)), end=2)[0]["weights"])


@pytest.mark.parametrize(
    ("kind", "cause"),
    [
        ("Rollout", "calls"),
        ("SwappedWeights", "modifies"),
        ("Steered", "hook"),
        ("LazyPositions", "buffer"),
        ("LargestFeature", "padding"),
    ],
)
def test_a_refusal_names_its_cause(kind, cause):
    run_trial(context := make_context(Program(kind)), end=1)
    assert cause in list_refusals(context)[0]


def make_section(verb, samples, metric, rule):
    loop, epochs = {"batch_size": 6, "clip_norm": 10, "optimizer": {"name": "sgd", "lr": 1e-3}}, min(18 / samples, 1)
    space, parents = {"optimizer.lr": {"choice": [1e-3, 1e-4]}}, {"count": 2, "start_epochs": epochs, "epochs": epochs}
    goal = {"metric": metric, "mode": "min"}
    return {
        "train": {**loop, "max_steps": 3},
        "search": {**loop, "method": "grid", "space": space, "confirm": None, "epochs": epochs, **goal},
        "federate": {"clients": 2, "rounds": 2, "aggregation": rule, "local": {**loop, "steps": 2}},
        "merge": {"parents": {**loop, **parents}, "method": "greedy_soup", **goal},
    }[verb]


def run_verb(task, verb, cache, device=CPU, metric="loss", rule="learned_step"):
    """Return the weights and the final metrics of a short run in this process."""
    task._compute = ComputeOptions(frozen_cache=cache)
    context, values = Context(task, 0, device), MemoryValues()
    section = {"workers": 1, **make_section(verb, context.samples(Split.TRAIN), metric, rule)}
    core = build_core(Spec.model_validate({"task": "some:Task", verb: section}), ready=True)
    for _, actions in run_event_loop(core, make_deterministic_pool(1, make_executor(values, context))):
        assert not [each.result.failure for each in actions.completed if each.result.failure]
    return dict(values.get(core.strategy.model.weights)), core.strategy.final_metrics


def require_same_runs(make_task, verb, tolerance=1e-4, **options):
    forced = FrozenCacheOptions(is_forced=True, batch_size=6)
    (expected, plain_scores), (got, scores) = (run_verb(make_task(), verb, each, **options) for each in (None, forced))
    torch.testing.assert_close(got, expected, rtol=tolerance, atol=tolerance / 100)
    assert scores == pytest.approx(plain_scores, rel=tolerance, abs=tolerance / 10, nan_ok=True)


def freeze_first_half(task):
    """Freeze the first half of the layers with parameters, unless some are frozen."""

    @wraps(build := task.model)
    def model(**arguments):
        module = build(**arguments)
        layers = [own for layer in module.modules() if (own := [*layer.parameters(recurse=False)])]
        if all(each.requires_grad and not torch.nn.parameter.is_lazy(each) for each in module.parameters()):
            for parameter in {each for own in layers[: len(layers) // 2] for each in own} - {*layers[-1]}:
                parameter.requires_grad_(False)
        return module

    task.model = model
    return task


def pair_with_verbs(names, in_ci):
    """Return each name with each verb. Those of `in_ci` take one verb in turn, and all other pairs are `soak`."""
    kept = {(name, VERBS[number % len(VERBS)]) for number, name in enumerate(in_ci)}
    pairs = ((name, verb) for name in names for verb in VERBS)
    return [pytest.param(*pair, marks=[] if pair in kept else [pytest.mark.soak]) for pair in pairs]


ZOO = {case.name: case for case in TRAINED if case.name != "channels last"}  # frozen, it crashes torch's backward
SPECS = {file.stem: yaml.safe_load(file.read_text()) for file in sorted(GALLERY.glob("*.yaml"))}


@pytest.mark.integration
@pytest.mark.parametrize(("name", "verb"), pair_with_verbs(ZOO, [*ZOO][::8]))
def test_the_zoo(name, verb):
    require_same_runs(lambda: freeze_first_half(CaseTask(ZOO[name])), verb)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "verb"), pair_with_verbs(SPECS, ["tagging", "distillation", "forecast", "regression"])
)
def test_the_gallery(name, verb, monkeypatch):
    monkeypatch.syspath_prepend(str(GALLERY))

    def make_task():
        return freeze_first_half(load_task(SPECS[name]["task"]))

    scores = run_verb(make_task(), "train", None)[1] if verb in ("search", "merge") else {"test_loss": 0}
    metric = next(key.removeprefix("test_") for key in scores if key.startswith("test_"))
    require_same_runs(make_task, verb, metric=metric, rule="fedavg")


@pytest.mark.integration
@pytest.mark.parametrize("verb", ["train", "search"])
def test_lightning_counts_each_sample_once_in_its_metrics(verb, skipped):  # noqa: F811
    require_same_runs(lambda: freeze_first_half(load_task("tests.support.lightning_tasks:Sampled")), verb)
    assert skipped


@pytest.mark.integration
@pytest.mark.standin(cpu_rng=True)
@pytest.mark.parametrize("kind", ["Tokens", "SometimesInEvalMode"])
def test_on_a_device(kind):
    with patch.object(FrozenBlocks, "run_with", autospec=True, side_effect=FrozenBlocks.run_with) as run_with:
        require_same_runs(partial(Program, kind), "search", device=standin.get_device())
    assert run_with.call_count > 8
