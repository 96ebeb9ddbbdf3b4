"""The invariants of examples/techniques/step_hooks.py, and of the papers behind `sparse` and `watch`."""

import pytest
import torch
from safetensors.torch import load_file
from torch.nn.utils import parameters_to_vector

from examples.techniques import step_hooks
from examples.techniques.digits import Digits
from ripieno import Split, Step
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import start
from ripieno.orchestrator.runs.preflight.validate_spec import check
from ripieno.orchestrator.runtime.models.final_checkpoint import load_final_checkpoint
from tests.support.digits_runs import open_inline_pool

pytestmark = pytest.mark.integration


TRAIN = {"workers": 1, "quorum": "full", "batch_size": 65, "epochs": 1, "optimizer": {"name": "adam", "lr": 0.01}}


class Rows(list):
    def observe(self, events, actions):
        self.extend(actions.rows)

    def get(self, name):
        return [row.metrics[name] for row in self if name in row.metrics]


def run(state, task, keys=None, **train):
    """Do the dry run and the run. Return the outcome, the model's tensors and the logged rows."""
    spec = {"task": f"{task.__module__}:{task.__name__}", "state": str(state), "tracking": {"enabled": False}}
    rows = Rows()
    outcome = start(
        check({**spec, **(keys or {}), "train": TRAIN | train}), open_pool=open_inline_pool, observers=[rows]
    )
    assert outcome.outcome == "done", outcome.reason
    return outcome, load_file(outcome.folder / "model.safetensors"), rows


def loop(task, steps=60, optimizer=torch.optim.Adam, **options):
    """Train in a plain loop. Yield the model and the hook's metrics after each step."""
    torch.manual_seed(0)
    model, data, memory = task.model(), task.data(Split.TRAIN), {}
    options = {"lr": 0.01, **options}
    optimizer = optimizer([parameter for parameter in model.parameters() if parameter.requires_grad], **options)
    for number in range(1, steps + 1):
        optimizer.zero_grad()
        task.loss(model, data.batch_of(torch.randperm(len(data))[:128])).backward()
        optimizer.step()
        with torch.no_grad():
            metrics = task.after_step(model, Step(number, number / steps, memory, options["lr"]))
        yield model, metrics


def vary(task, **attributes):
    return type("Varied", (task,), attributes)()


@pytest.mark.parametrize(
    "name",
    ["LossFreeBalancing", "EffectiveLearningRate", "Aflora", "OscillationFree", "LearnedStructure", "GradualRank"],
)
def test_a_task_learns_in_a_run(tmp_path, name):
    outcome, _, _ = run(tmp_path, getattr(step_hooks, name), optimizer={"name": "adam", "lr": 0.05})
    assert outcome.metrics["validation_accuracy"] > 0.3


def test_momentum_interpolation_keeps_an_ema_of_the_weights(tmp_path):
    before, start_tensors, _ = run(tmp_path, Digits, epochs=0.25)
    one_step = {"epochs": 0.05, "start": f"run:{before.run}"}
    fast, slow = (run(tmp_path, task, **one_step)[1] for task in (Digits, step_hooks.MomentumInterpolation))
    torch.testing.assert_close(slow["1.weight"], 0.95 * start_tensors["1.weight"] + 0.05 * fast["1.weight"])
    plain, without = (
        parameters_to_vector([*loop(task, 5)][-1][0].parameters())
        for task in (Digits(), vary(step_hooks.MomentumInterpolation, momentum=0))
    )
    assert torch.equal(plain, without)


def test_sparse_momentum_moves_weights_between_layers_at_a_constant_total(tmp_path):
    outcome, _, rows = run(tmp_path, Digits, {"sparse": {"grow": "momentum", "every": 3, "distribution": "uniform"}})
    first, last = rows.get("sparse/density/1.weight"), rows.get("sparse/density/3.weight")
    assert {round(one * 4096 + other * 640) for one, other in zip(first, last, strict=True)} == {474}
    assert last[-1] > 0.15
    assert outcome.metrics["validation_accuracy"] > 0.3


def test_exploration_activates_more_weights(tmp_path):
    def count_ever_active(c):
        sparse = {"density": 0.05, "grow": "exploration", "exploration": c, "every": 1}
        memory = load_final_checkpoint(run(tmp_path, Digits, {"sparse": sparse})[0].run, tmp_path).optimizer
        return memory["hook.sparse.activations.1.weight"].count_nonzero()

    assert count_ever_active(1.0) > count_ever_active(0.0)


def test_active_neurons_have_a_constant_fan_in(tmp_path):
    _, tensors, _ = run(tmp_path, step_hooks.ConstantFanIn, epochs=2)
    fan_ins = tensors["1.mask"].sum(1)
    assert len(set(fan_ins.tolist()) - {0}) == 1
    assert 384 - 64 < fan_ins.sum() <= 384
    assert not tensors["1.weight"][~tensors["1.mask"]].any()
    model, _ = [*loop(vary(step_hooks.ConstantFanIn, salient=0.8), 20)][-1]
    fan_ins = model[1].mask.sum(1)
    assert set(fan_ins.tolist()) == {0, 384 // int(fan_ins.count_nonzero())}


class SecondTask(step_hooks.SparseSubnetworks):
    number, erk = 1, False


def test_a_later_task_leaves_an_earlier_subnetwork_alone(tmp_path):
    first, _, _ = run(tmp_path, step_hooks.SparseSubnetworks, batch_size=16)
    second, tensors, _ = run(tmp_path, SecondTask, batch_size=16, start=f"run:{first.run}")
    task = step_hooks.SparseSubnetworks()
    model = task.model()
    model.load_state_dict(tensors)
    loss = task.loss(model, task.data(Split.VALIDATION)[:]).item()
    assert loss == pytest.approx(first.metrics["validation_loss"], rel=1e-6)
    assert max(loss, second.metrics["validation_loss"]) < 0.4
    (erk_wide, uniform_wide), (erk_small, uniform_small) = (layer.masks[:2].float().mean((1, 2)) for layer in model)
    assert erk_small > erk_wide
    assert [uniform_wide, uniform_small] == pytest.approx([0.2, 0.2], abs=0.001)


def test_sparse_embeddings_fit_ratings_within_their_budget(tmp_path):
    sparse = {"density": 0.5, "distribution": "uniform", "every": 5}
    train = {"batch_size": 250, "epochs": 5, "optimizer": {"name": "adam", "lr": 0.1}}
    outcome, tensors, _ = run(tmp_path, step_hooks.SparseEmbeddings, {"sparse": sparse}, **train)
    assert [int(tensors[f"{name}.weight"].count_nonzero()) for name in ("users", "products")] == [480, 320]
    assert outcome.metrics["validation_loss"] < 0.3


def test_per_sample_multipliers_do_not_depend_on_the_worker_count(tmp_path):
    sgd = {"optimizer": {"name": "sgd", "lr": 0.2}, "epochs": 3}
    _, one, _ = run(tmp_path, step_hooks.FeasibleLearning, batch_size=130, **sgd)
    _, two, _ = run(tmp_path, step_hooks.FeasibleLearning, workers=2, **sgd)
    torch.testing.assert_close(two["multipliers"], one["multipliers"], atol=1e-4, rtol=0)
    task = step_hooks.FeasibleLearning()
    model = task.model()
    model.multipliers[:2], model.violations[:2], model.seen[:2] = 0.05, torch.tensor([-0.2, 0.2]), 1
    task.after_step(model, Step(1))
    assert model.multipliers[0] == 0 < 0.05 < model.multipliers[1]


def test_the_bias_balances_the_experts():
    def measure(rate):
        steps = [*loop(vary(step_hooks.LossFreeBalancing, rate=rate), 100, lr=0.002)]
        return sum(metrics["max_violation"] for _, metrics in steps[-20:]), steps[-1][0].bias

    (plain, bias), (balanced, _) = measure(0), measure(0.01)
    assert balanced < plain / 2
    assert not bias.any()


def test_weight_decay_raises_the_effective_learning_rate():
    def measure(decay):
        steps = [*loop(step_hooks.EffectiveLearningRate(), 30, torch.optim.SGD, lr=0.3, weight_decay=decay)]
        return steps[-1][1]["effective_learning_rate"] / steps[0][1]["effective_learning_rate"]

    assert measure(0) < 1 < measure(0.05)


def test_the_rank_of_the_weight_delta_grows(tmp_path):
    _, _, rows = run(tmp_path, Digits, {"watch": {"every": 10}}, optimizer={"name": "sgd", "lr": 0.2})
    ranks = rows.get("watch/change_rank/3.weight")
    assert 1 < ranks[0] < ranks[-1] <= 9.01  # the rows of the last layer's gradient sum to 0


def test_aflora_ends_with_only_vectors_training():
    steps = [
        (metrics, {n: p.clone() for n, p in model.named_parameters()})
        for model, metrics in loop(step_hooks.Aflora(), 20)
    ]
    counts = [metrics["trainable_projections"] for metrics, _ in steps]
    assert counts == sorted(counts, reverse=True)
    assert (counts[0], counts[14]) == (4, 0)
    assert {name for name, last in steps[-1][1].items() if not torch.equal(last, steps[14][1][name])} == {
        "1.b",
        "1.d",
        "3.b",
        "3.d",
    }


def test_annealing_ends_the_oscillation():
    def count_flips(annealing):
        steps = [*loop(vary(step_hooks.OscillationFree, annealing=annealing))]
        assert max(len(row.round(decimals=5).unique()) for row in steps[-1][0][1].weight) <= 4
        return sum(metrics["flips"] for _, metrics in steps[-5:])

    assert count_flips(0.7) < count_flips(1) / 10


def test_gaudi_masks_are_boxcars_and_the_proximal_step_shrinks_them():
    layer = step_hooks.BlockLowRank(size=16, blocks=1)
    with torch.no_grad():
        layer.widths.fill_(5 / 16), layer.locations.fill_(3 / 16), layer.sigma.fill_(1e6)
    torch.testing.assert_close(layer.compute_masks()[0, 0], torch.tensor([0.0] * 3 + [1.0] * 5 + [0.0] * 8))
    plain, shrunk = (
        [*loop(vary(step_hooks.LearnedStructure, shrinkage=value), 30)][-1][1]["multiplications"] for value in (0, 1)
    )
    assert shrunk < 0.8 * plain


def test_rows_and_features_stay_on_the_sphere_and_the_input_magnitude_counts(tmp_path):
    task = step_hooks.Hyperspherical
    outcome, tensors, _ = run(tmp_path, task, workers=2, epochs=2)
    norms = torch.cat([tensor.norm(dim=1) for tensor in tensors.values() if tensor.dim() == 2])
    torch.testing.assert_close(norms, torch.ones(32 + 128 + 32 + 32 + 10))
    assert outcome.metrics["validation_accuracy"] > 0.3
    model = task().model()
    model.load_state_dict(tensors)
    features = model.encode(torch.stack([torch.ones(1, 8, 8), torch.full((1, 8, 8), 0.1)]))
    torch.testing.assert_close(features.norm(dim=1), torch.ones(2))
    assert torch.dist(*features) > 0.01


def test_statsq_has_four_levels_and_passes_the_gradient_of_clipped_weights():
    weight = torch.tensor([[-0.25, 0.25, -1.25, 0.25, 3.0]], requires_grad=True)  # the mean magnitude is 1
    quantized = step_hooks.StatisticalQuantizer()(weight)
    quantized.sum().backward()
    assert quantized.tolist() == [[-0.5, 0.5, -1.5, 0.5, 1.5]]
    assert weight.grad.tolist() == [[1.0] * 5]


def test_the_stable_rank_is_computed_on_attention_product_deltas():
    task = step_hooks.GradualRank()
    model = task.model().requires_grad_(False)
    change = torch.diag(torch.tensor([2.0, 1.0, 1.0] + [0.0] * 13))
    model.initial.copy_(torch.stack((model.key @ model.query.T - change, model.value @ model.output.T - torch.eye(16))))
    ranks = {name: float(rank) for name, rank in task.after_step(model, Step(1)).items()}
    assert ranks == pytest.approx({"key_query_rank": 1.5, "value_output_rank": 16}, rel=1e-4)
