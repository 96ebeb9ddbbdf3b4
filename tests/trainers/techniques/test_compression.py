"""Invariants of the built-in compression methods, and of those in examples/techniques/compression.py."""

from itertools import product

import numpy as np
import pytest
import torch
from torch import nn

from examples.techniques.compression import blast, integrate_gradient
from ripieno.trainers import Context
from ripieno.trainers.model_compression.method_interface import CompressionInvalid
from ripieno.trainers.model_compression.pruning import allocate
from ripieno.trainers.weights.compressed_model_file import CompressedModel, pack_model
from ripieno.trainers.weights.factorized_tensor import FactoredTensor
from tests.support.compression_model import FIRST, LAST, compress_digits, measure_distortion, run_operation
from tests.support.digits_task import Digits, MixedDigits

pytestmark = pytest.mark.integration


EXAMPLES = "examples.techniques.compression:"
COARSE = {"round": {"step": 0.8}}


def get_dense(model, name=FIRST):
    return model.tensors[name].to_dense()


@pytest.mark.parametrize("seed", range(5))
def test_the_allocation_equals_brute_force(seed):
    random = np.random.default_rng(seed)
    costs, distortions = np.sort(random.integers(1, 60, (3, 6))).tolist(), random.random((3, 6)).tolist()

    def total(table, choice):
        return sum(own[index] for own, index in zip(table, choice, strict=True))

    allowed = [choice for choice in product(range(6), repeat=3) if total(costs, choice) <= 90]
    assert tuple(allocate(costs, distortions, 90)) == min(allowed, key=lambda choice: total(distortions, choice))


def test_pruning_meets_its_density_and_allocating_by_distortion_beats_one_density():
    models = {
        allocation: compress_digits({"prune": {"density": 0.3, "allocation": allocation}})
        for allocation in ("distortion", "uniform")
    }
    for model in models.values():
        kept = sum(int(get_dense(model, name).count_nonzero()) for name in model.matrices)
        assert 0.25 < kept / (64 * 74) <= 0.3
    assert measure_distortion(models["distortion"]) < measure_distortion(models["uniform"])


def test_global_pruning_equals_torchs():
    from torch.nn.utils import prune

    source, pruned = compress_digits({}), compress_digits({"prune": {"density": 0.25, "allocation": "global"}})
    layers = {name: nn.ParameterDict({"weight": nn.Parameter(get_dense(source, name))}) for name in source.matrices}
    prune.global_unstructured([(layer, "weight") for layer in layers.values()], prune.L1Unstructured, amount=0.75)
    assert all(torch.equal(get_dense(pruned, name), layer.weight) for name, layer in layers.items())


@pytest.mark.parametrize("method", ["flexround", "lrq"])
def test_learned_rounding_starts_at_nearest_and_lowers_the_error_on_unseen_data(method):
    nearest = compress_digits(COARSE)
    unmoved = compress_digits({**COARSE, method: {"steps": 1, "lr": 1e-9}})
    assert torch.equal(unmoved.tensors[FIRST].factors[0].codes, nearest.tensors[FIRST].factors[0].codes)
    assert measure_distortion(compress_digits({**COARSE, method: {}})) < 0.7 * measure_distortion(nearest)


def test_zeros_survive_quantization_and_learned_rounding():
    pruned = {"prune": {"density": 0.3, "allocation": "uniform"}}
    zeros = get_dense(compress_digits(pruned)) == 0
    assert not get_dense(compress_digits({"flexround": {"steps": 20}, **COARSE, **pruned}))[zeros].any()


def test_low_rank_of_the_weights_is_numpys_truncated_svd():
    left, values, right = np.linalg.svd(get_dense(compress_digits({})).double().numpy())
    rank = 1 + np.searchsorted(np.cumsum(values**2) / np.sum(values**2), 0.8)
    found = get_dense(compress_digits({"low_rank": {"energy": 0.8, "subspace": "weights"}}))
    np.testing.assert_allclose(found, left[:, :rank] * values[:rank] @ right[:rank], atol=1e-5)


@pytest.mark.parametrize("subspace", ["outputs", "both"])
def test_the_utilized_subspaces_preserve_the_function_better_than_an_svd_of_the_same_rank(subspace):
    model = compress_digits({"low_rank": {"energy": 0.995, "subspace": subspace}})
    rank = model.tensors[FIRST].factors[1].values.shape[0]
    truncated = compress_digits({})
    left, values, right = torch.linalg.svd(get_dense(truncated))
    inputs = next(model.iter_batches())[0]
    exact = inputs @ get_dense(truncated).T
    errors = [
        (inputs @ one.T - exact).square().sum()
        for one in (get_dense(model), left[:, :rank] * values[:rank] @ right[:rank])
    ]
    assert rank < 32
    assert errors[0] < errors[1]
    assert errors[0] / exact.square().sum() <= (0.005 if subspace == "outputs" else 0.02)


def test_all_methods_together_keep_tied_skipped_and_unused_tensors_and_buffers():
    context = Context(MixedDigits(), 0)
    flat = context.model({})
    methods = {"low_rank": {"energy": 0.9}, "prune": {}, "round": {}, "lrq": {"steps": 3}, "half": {}, "entropy": {}}
    outputs, sizes = run_operation(methods, MixedDigits(), {}, flat.weights(), skip=["6.*"])
    before, after = (flat.layout.to_state_dict(one) for one in (flat.weights(), outputs["weights"]))
    changed = {name for name in before if not torch.equal(before[name], after[name])}
    assert changed == {f"{layer}.{part}" for layer in (0, 2, 5) for part in ("weight", "bias")}
    assert sizes["size_bytes"] < sizes["source_bytes"] / 3


class Convolutions(Digits):
    def model(self):
        layers = nn.Conv2d(1, 8, 3), nn.Conv2d(8, 8, 3, groups=2), nn.Flatten(2), nn.Conv1d(8, 10, 16), nn.Flatten()
        return nn.Sequential(nn.Unflatten(1, (1, 8, 8)), *layers)


def test_layers_whose_inputs_are_unknown_are_compressed_without_them_or_named():
    weights = Context(Convolutions(), 0).model({}).weights()
    methods = {"low_rank": {"energy": 0.5}, "round": {}, "flexround": {"steps": 3}}
    outputs, _ = run_operation(methods, Convolutions(), {}, weights)
    packed = CompressedModel(*outputs["file"].values(), "").packed
    assert [len(packed[f"{layer}.weight"].factors) for layer in (1, 2, 4)] == [2, 2, 2]
    with pytest.raises(CompressionInvalid, match=r"4\.weight"):
        run_operation(methods, Convolutions(), {}, weights, layers=["4.*"])


def test_values_that_overflow_half_precision_are_named():
    weights = {"parameters": torch.full((2410,), 1e6)}
    with pytest.raises(CompressionInvalid, match=r"0\.weight"):
        run_operation({"half": {}}, model={}, weights=weights)


def test_lossy_lossless_meets_its_ratio_exactly_decodes_and_improves_on_its_start():
    start, tuned = (compress_digits({f"{EXAMPLES}lossy_lossless": {"ratio": 14, "steps": n}}) for n in (1, 150))
    matrices = {name: tuned.tensors[name] for name in tuned.matrices}
    file = CompressedModel(pack_model(matrices, entropy=tuned.entropy_coded), "")
    assert all(torch.equal(file.decode(name), tensor.to_dense()) for name, tensor in matrices.items())
    coded_bytes = sum(len(tensor.factors[0].planes[0].data) for tensor in file.packed.values())
    assert 4 * 64 * 74 / coded_bytes == pytest.approx(14, rel=0.03)
    assert measure_distortion(tuned) < 0.5 * measure_distortion(start)
    for factor in (tensor.factors[0] for tensor in matrices.values()):  # levels lie in the middle of their intervals
        step = factor.dequantize().abs().unique()[1:].diff().min()
        assert (factor.dequantize() - factor.values)[factor.codes != 0].abs().max() <= 0.501 * step


def test_the_post_quantization_integral_predicts_the_change_of_the_loss_and_taylor_does_not():
    source, quantized = compress_digits({}), compress_digits(COARSE)
    (batch,) = source.iter_batches()
    weights = {name: get_dense(source, name).clone().requires_grad_() for name in source.matrices}
    loss = source.compute_loss(batch, weights)
    actual = float((quantized.compute_loss(batch) - loss).detach())
    gradients, changes = integrate_gradient(quantized, 16)
    loss.backward()
    assert sum(float((gradients[name].mean(0) * changes[name]).sum()) for name in changes) == pytest.approx(
        actual, rel=0.05
    )
    assert sum(float((weights[name].grad * changes[name]).sum()) for name in changes) != pytest.approx(actual, rel=0.3)


def test_detached_weights_are_exact_and_lower_the_error():
    detach = {f"{EXAMPLES}detach_{which}": {"fraction": 0.02} for which in ("outliers", "significant")}
    model = compress_digits({**COARSE, **detach})
    detached = model.tensors[FIRST].residual != 0
    assert 0.02 <= detached.float().mean() <= 0.05
    torch.testing.assert_close(get_dense(model)[detached], get_dense(compress_digits({}))[detached])
    assert measure_distortion(model) < measure_distortion(compress_digits(COARSE))


def test_blast_fits_a_block_structured_matrix_better_than_an_svd_with_more_elements():
    model = compress_digits({})
    u, s, v = torch.randn(4, 16, 6), torch.randn(4, 4, 6), torch.randn(4, 16, 6)
    weight = torch.cat([torch.cat([u[i] * s[i, j] @ v[j].T for j in range(4)], 1) for i in range(4)])
    model.tensors[FIRST], model.matrices = FactoredTensor.from_tensor(weight), [FIRST]
    blast.function(model, blocks=4, rank=8, steps=50)
    assert sum(factor.values.numel() for factor in model.tensors[FIRST].factors) <= 9 * 128
    assert (get_dense(model) - weight).norm() < 0.3 * torch.linalg.svdvals(weight)[9:].norm()


def test_weight_aligning_equalizes_the_mean_norms_and_keeps_the_old_rows():
    head = get_dense(compress_digits({f"{EXAMPLES}align_weights": {"old_classes": 6}}), LAST)
    assert torch.equal(head[:6], get_dense(compress_digits({}), LAST)[:6])
    torch.testing.assert_close(head[6:].norm(dim=1).mean(), head[:6].norm(dim=1).mean())


class LanguageModel(Digits):
    """Tied embeddings, keyword inputs, and outputs that include a cache."""

    def model(self):
        from transformers import LlamaConfig, LlamaForCausalLM

        sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
        return LlamaForCausalLM(LlamaConfig(vocab_size=17, tie_word_embeddings=True, **sizes))

    def loss(self, model, batch):
        tokens = (batch[0][:, :8] * 16).long()
        return model(input_ids=tokens, labels=tokens).loss


def test_the_methods_that_use_data_work_on_a_transformer():
    weights = Context(LanguageModel(), 0).model({}).weights()
    methods = {"low_rank": {"energy": 0.6}, "prune": {}, "round": {}, "flexround": {"steps": 2}}
    outputs, _ = run_operation(methods, LanguageModel(), {}, weights, samples=8)
    packed = CompressedModel(*outputs["file"].values(), "").packed
    assert "lm_head.weight" not in packed
    assert {len(tensor.factors) for tensor in packed.values() if len(tensor.shape) == 2} == {2}
    assert torch.cosine_similarity(outputs["weights"]["parameters"], weights["parameters"], dim=0) > 0.9
