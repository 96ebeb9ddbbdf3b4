"""The invariants of examples/techniques/stages.py, on real chains in one process."""

import pytest
import torch

import ripieno
from examples.techniques import stages
from examples.techniques.digits import load_digits
from ripieno import Split
from ripieno.orchestrator.runs.lifecycle.multi_stage_run import run_chain
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight import check
from ripieno.orchestrator.runtime.models.previous_stage_artifacts import map_previous_files
from ripieno.orchestrator.runtime.workers.model_loading import open_previous
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration


PREDICT = {"predict": {"workers": 1, "split": "train"}}


def train(task, epochs=4, lr=0.01, *, previous="start", **more):
    section = {"workers": 1, "batch_size": 100, "epochs": epochs, "optimizer": {"name": "adam", "lr": lr}, **more}
    return {"task": f"{stages.__name__}:{task}", "previous": previous, "train": section}


class Chain:
    def __init__(self, state, first, *then):
        given = {**first, "previous": None, "then": list(then), "state": str(state), "tracking": {"enabled": False}}
        self.state, self.specs, self.outcomes = state, [], []
        outcome = run_chain(check(given), do=self.run_stage)
        assert (outcome.outcome, outcome.reason) == ("done", "")

    def run_stage(self, spec, run, parent):
        self.specs.append(spec)
        self.outcomes.append(start(spec, open_pool=open_inline_pool, name=run, parent=parent))
        return self.outcomes[-1]

    def get_task(self, task_class, number=-1):
        """Return a task with the `previous` of that stage."""
        task = task_class()
        task.previous = open_previous(map_previous_files(self.specs[number]), torch.device("cpu"))
        return task

    def load(self, number):
        return ripieno.load(self.outcomes[number].run, state=self.state)

    def get_metric(self, number, name):
        return self.outcomes[number].metrics[f"test_{name}"]


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


@pytest.fixture(scope="module")
def noisy(tmp_path_factory):
    later = (train(task, 6, previous="input") for task in ("Rent", "CoresetWeights"))
    return Chain(tmp_path_factory.mktemp("noisy"), train("NoisyDigits", 6), PREDICT, *later)


IMAGES, LABELS = load_digits(Split.TRAIN)
NOISY = stages.NoisyDigits().data(Split.TRAIN).tensors[1]


def test_rent_finds_the_noise_and_rarely_draws_flipped_samples(noisy):
    task = noisy.get_task(stages.Rent, 2)
    torch.testing.assert_close(task.transition.sum(1), torch.ones(10))
    assert task.transition.diag().mean().item() == pytest.approx(0.7, abs=0.15)
    assert task.weigh(noisy.load(2)(IMAGES), NOISY)[NOISY != LABELS].sum() < 0.1  # they are 30% of the samples
    task.transition, task.concentration, model = torch.eye(10), 1e6, noisy.load(0)
    plain = torch.nn.functional.cross_entropy(model(IMAGES[:50]), NOISY[:50])
    torch.testing.assert_close(task.loss(model, (IMAGES[:50], NOISY[:50])), plain, rtol=0.01, atol=0)


def test_coreset_weights_are_few_and_with_the_whole_set_they_are_low_for_flipped_samples(noisy):
    few, whole = noisy.get_task(stages.CoresetWeights, 2), noisy.get_task(stages.CoresetWeights, 2)
    whole.fraction = 1.0
    coreset = stages.select_moderate_coreset(few.previous.column("features"), NOISY, few.fraction)
    assert len(coreset) == pytest.approx(len(NOISY) / 10, abs=5)
    assert set(few.weights.tolist()) == set(few.weights[coreset].tolist())
    assert whole.weights[NOISY != LABELS].mean() < 0.5 * whole.weights[NOISY == LABELS].mean()
    assert noisy.get_metric(3, "accuracy") > 0.8


def test_the_propensity_score_is_the_density_ratio_and_helps_in_the_last_period(tmp_path):
    later = train("TimeVaryingPropensity", lr=0.1, previous="input")
    chain = Chain(tmp_path, train("Propensity", 6, 0.03), PREDICT, later)
    inputs, periods = stages.Drifting().draw(Split.TRAIN)
    exact = ((inputs[:, 0] - stages.DRIFT * periods) ** 2 - (inputs[:, 0] - stages.DRIFT * 7) ** 2) / 2
    learned = chain.get_task(stages.TimeVaryingPropensity).previous.column("weight").log()
    assert torch.corrcoef(torch.stack([learned, exact]))[0, 1] > 0.9
    assert not learned[periods == 7].any()
    assert chain.get_metric(2, "loss") < 0.75 * fit_unweighted(stages.Drifting())


def fit_unweighted(task):
    """Return the test loss of the least-squares line."""
    (inputs, targets), (test_inputs, test_targets) = (task.data(split).tensors for split in (Split.TRAIN, Split.TEST))
    line = torch.linalg.lstsq(torch.nn.functional.pad(inputs, (0, 1), value=1), targets).solution
    return (test_inputs * line[0] + line[1] - test_targets).square().mean()


def test_the_weighted_log_has_the_distribution_of_one_arm(tmp_path):
    chain = Chain(tmp_path, train("ArmClassifier", lr=0.1), PREDICT, train("WeightedArm", lr=0.1, previous="input"))
    inputs, treated = stages.Experiment().draw(Split.TRAIN)
    for arm in (0, 1):
        task = chain.get_task(stages.WeightedArm)
        task.arm = arm
        assert abs((task.weights * inputs[:, 0]).mean() - inputs[treated == arm].mean()) < 0.15
    assert chain.get_metric(2, "loss") < fit_unweighted(stages.Experiment())


def test_retasa_recovers_the_ratio_of_the_target_densities(tmp_path):
    chain = Chain(tmp_path, train("TargetShift", 8, 0.1), PREDICT, train("Retasa", 8, 0.1, previous="input"))
    targets = stages.TargetShift().data(Split.TRAIN).tensors[1][:, 0]
    exact = ((targets**2 - ((targets - 0.7) / 0.6) ** 2) / 2).exp() / 0.6
    assert torch.corrcoef(torch.stack([chain.get_task(stages.Retasa).weights, exact]))[0, 1] > 0.8
    assert chain.get_metric(2, "loss") < fit_unweighted(stages.TargetShift())


def test_tidal_predicts_the_training_dynamics_and_labels_its_most_uncertain_samples(tmp_path):
    chain = Chain(tmp_path, train("Tidal", workers=2, quorum="full"), PREDICT, train("Tidal", 1, previous="input"))
    first, second = chain.load(0), chain.load(2)
    predicted = first.dynamics(first.features(IMAGES)).detach()
    dynamics = torch.nn.functional.normalize(first.history[:40], p=1)
    assert (predicted[:40].softmax(1) - dynamics).abs().sum() < (first(IMAGES[:40]).softmax(1) - dynamics).abs().sum()
    expected = 40 + stages.compute_entropy(predicted[40:]).topk(30).indices
    assert second.seen.nonzero()[:, 0].tolist() == [*range(40), *sorted(expected.tolist())]


def test_anchoral_labels_new_samples_from_a_small_subpool_with_every_class(tmp_path):
    chain = Chain(tmp_path, train("AnchorAL", 1), *[train("AnchorAL", 1, previous="input")] * 2)
    before, after = chain.load(1).seen, chain.load(2).seen
    subpool = stages.AnchorAL().find_subpool(before)
    assert (before.sum(), after.sum(), len(subpool)) == (70, 100, 150)
    assert not before[subpool].any()
    assert set((after & ~before).nonzero()[:, 0].tolist()) <= set(subpool.tolist())
    assert set(LABELS[subpool].tolist()) == set(LABELS[before].tolist())


def test_a_learngene_initializes_networks_of_any_depth(tmp_path):
    later = train("Learngene", 3, previous="input"), train("Descendant", 0.1, 1e-4, model={"depth": 4})
    chain = Chain(tmp_path, train("Digits", 3), *later)
    learngene, same_depth = chain.load(1), stages.Descendant().model(2)
    same_depth.load_state_dict(stages.Descendant().start(same_depth, learngene.state_dict()))
    assert torch.equal(same_depth(IMAGES), learngene(IMAGES))
    assert len([*same_depth.parameters()]) > len([*learngene.parameters()])
    assert chain.get_metric(2, "accuracy") > 0.8  # after two small steps


def test_foster_keeps_the_old_model_learns_new_classes_and_returns_to_one_backbone(tmp_path):
    later = train("FosterBoosting", 10), train("FosterCompression", 15, previous="input")
    chain = Chain(tmp_path, train("OldClasses", 8), *later)
    assert torch.equal(chain.load(1).old(IMAGES), chain.load(0)(IMAGES))
    task = chain.get_task(stages.FosterCompression)
    student = task.model().requires_grad_(False)
    task.initialise(student, iter(()))
    torch.testing.assert_close(student(IMAGES)[:, :5], chain.load(0)(IMAGES))
    assert chain.get_metric(1, "accuracy") > 0.8
    assert chain.get_metric(2, "accuracy") > 0.75  # the old or the new classes alone give at most 0.5
