"""The mathematical identities of each merge method."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from ripieno.trainers.merging.methods import get_method
from ripieno.trainers.merging.methods.wudi_merging import RIDGE
from ripieno.trainers.merging.per_tensor_options import resolve_tensor_options

seeds = st.integers(0, 2**32)
counts = st.integers(2, 5)


def apply(name: str, base: Tensor | None, sources: Sequence[Tensor], **options: Any) -> Tensor:
    method = get_method(name)
    return method(base, sources, resolve_tensor_options(method.options(options), "weight", 0.0))


def models(seed: int, count: int, *shape: int) -> tuple[Tensor, list[Tensor]]:
    generator = torch.Generator().manual_seed(seed)
    base = torch.randn(shape, generator=generator)
    return base, [base + torch.randn(shape, generator=generator) for _ in range(count)]


def close(one: Tensor, other: Tensor, tolerance: float = 1e-5) -> None:
    torch.testing.assert_close(one.double(), other.double(), rtol=tolerance, atol=tolerance)


@given(seed=seeds, count=counts)
def test_the_uniform_soup_is_the_base_plus_the_mean_task_vector(seed: int, count: int) -> None:
    base, sources = models(seed, count, 6, 4)
    close(apply("uniform", None, sources), base + torch.stack([source - base for source in sources]).mean(0))


@given(seed=seeds, count=counts)
def test_the_uniform_soup_is_the_running_mean(seed: int, count: int) -> None:
    _, sources = models(seed, count, 6)
    running = sources[0]
    for number, source in enumerate(sources[1:], start=1):
        running = running * number / (number + 1) + source / (number + 1)
    close(apply("uniform", None, sources), running)


@given(seed=seeds, count=counts)
def test_task_arithmetic_interpolates_between_base_model_and_soup(seed: int, count: int) -> None:
    base, sources = models(seed, count, 5, 3)
    assert torch.equal(apply("task_arithmetic", base, sources, alpha=0.0).float(), base)
    assert torch.equal(apply("task_arithmetic", base, sources[:1], alpha=1.0).float(), sources[0])
    close(apply("task_arithmetic", base, sources, alpha=1 / count), apply("uniform", None, sources))


@given(seed=seeds, count=counts)
def test_task_arithmetic_with_per_source_alphas_gives_the_weighted_mean(seed: int, count: int) -> None:
    base, sources = models(seed, count, 5, 3)
    weights = [float(number + 1) for number in range(count)]
    mean = sum(weight / sum(weights) * source.double() for weight, source in zip(weights, sources, strict=True))
    assert isinstance(mean, Tensor)
    close(apply("linear", None, sources, weight={"each": weights}), mean)
    shares = [weight / sum(weights) for weight in weights]
    close(apply("task_arithmetic", base, sources, alpha={"each": shares}), mean)


@given(seed=seeds)
def test_a_task_analogy_adds_the_difference_of_two_models_to_a_third(seed: int) -> None:
    base, (one, other) = models(seed, 2, 5, 3)
    learned = torch.ones(5, 3)
    merged = apply("task_arithmetic", base, [one, other + learned, other], alpha={"each": [1, 1, -1]})
    close(merged, one + learned)


@given(seed=seeds)
def test_ties_of_one_model_at_full_density_returns_it(seed: int) -> None:
    base, sources = models(seed, 1, 5, 3)
    assert torch.equal(apply("ties", base, sources, density=1.0).float(), sources[0])


@given(seed=seeds, count=counts)
def test_ties_of_deltas_with_equal_signs_is_their_mean_or_sum(seed: int, count: int) -> None:
    base, sources = models(seed, count, 9)
    sign = (sources[0] - base).sign()
    sources = [base + sign * (source - base).abs() for source in sources]
    mean = torch.stack([source - base for source in sources]).mean(0)
    close(apply("ties", base, sources, density=1.0), base + mean)
    close(apply("ties", base, sources, density=1.0, combine="sum"), base + count * mean)


@given(seed=seeds, density=st.floats(0.01, 1))
def test_ties_keeps_the_largest_deltas_of_each_model(seed: int, density: float) -> None:
    base, sources = models(seed, 1, 40)
    change = apply("ties", base, sources, density=density) - base.double()
    kept = change != 0
    assert int(kept.sum()) == max(1, round(density * 40))
    sizes = (sources[0] - base).abs()
    assert float(sizes[kept].min()) >= float(sizes[~kept].max() if not kept.all() else 0)


def test_ties_excludes_zero_deltas_from_the_mean() -> None:
    base = torch.zeros(2)
    sources = [torch.tensor([1.0, 2.0]), torch.tensor([0.0, 4.0])]
    assert apply("ties", base, sources, density=1.0).tolist() == [1.0, 3.0]


def test_where_deltas_cancel_ties_takes_the_majority_sign() -> None:
    base = torch.zeros(3)
    sources = [torch.tensor([1.0, 2.0, 3.0]), torch.tensor([-1.0, 2.0, 3.0])]
    assert apply("ties", base, sources, density=1.0).tolist() == [1.0, 2.0, 3.0]
    assert apply("ties", base, [-source for source in sources], density=1.0).tolist() == [-1.0, -2.0, -3.0]
    assert apply("ties", torch.zeros(1), [torch.ones(1), -torch.ones(1)], density=1.0).tolist() == [0.0]


@given(seed=seeds, count=counts)
def test_model_stock_is_the_mean_where_all_agree_and_the_base_where_none_does(seed: int, count: int) -> None:
    base, sources = models(seed, 1, 30)
    close(apply("model_stock", base, sources * count), sources[0])
    orthogonal = [base + torch.eye(count, 30)[number] * (number + 1.0) for number in range(count)]
    close(apply("model_stock", base, orthogonal), base)
    opposed = [sources[0], 2 * base - sources[0]]
    close(apply("model_stock", base, opposed), base)


def test_model_stock_shrinks_a_noisy_mean_optimally() -> None:
    generator = torch.Generator().manual_seed(1)
    truth = torch.randn(20_000, generator=generator)
    base = torch.zeros(20_000)
    sources = [truth + 1.5 * torch.randn(20_000, generator=generator) for _ in range(3)]
    mean = torch.stack(sources).mean(0)
    ratio = float(apply("model_stock", base, sources).norm() / mean.norm())
    assert ratio == pytest.approx(float(mean @ truth / (mean @ mean)), abs=0.02)


@given(seed=seeds, count=counts)
def test_model_stock_by_row_is_that_of_each_row(seed: int, count: int) -> None:
    base, sources = models(seed, count, 4, 3, 2)
    rows = [apply("model_stock", base[row], [source[row] for source in sources]) for row in range(4)]
    close(apply("model_stock", base, sources, by_row=True), torch.stack(rows))


@given(seed=seeds, count=counts)
def test_iso_c_has_a_flat_spectrum_with_the_nuclear_norm_of_the_sum(seed: int, count: int) -> None:
    base, sources = models(seed, count, 8, 5)
    total = sum((source.double() - base.double() for source in sources), torch.zeros(8, 5, dtype=torch.float64))
    delta = apply("iso_c", base.double(), [source.double() for source in sources]) - base.double()
    sigma = torch.linalg.svdvals(delta)
    assert float(sigma.max() - sigma.min()) < 1e-9 * float(sigma.max())
    close(sigma.sum(), torch.linalg.svdvals(total).sum(), 1e-9)
    copies = apply("iso_c", base.double(), [sources[0].double()] * count) - base.double()
    close(copies, count * (apply("iso_c", base.double(), [sources[0].double()]) - base.double()), 1e-9)


@given(seed=seeds, rank=st.integers(1, 4))
def test_iso_c_gives_null_directions_no_weight(seed: int, rank: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    base = torch.zeros(9, 6, dtype=torch.float64)
    low = torch.randn(9, rank, generator=generator).double() @ torch.randn(rank, 6, generator=generator).double()
    sigma = torch.linalg.svdvals(apply("iso_c", base, [low]))
    close(sigma[:rank], torch.linalg.svdvals(low)[:rank].mean().expand(rank), 1e-9)
    assert float(sigma[rank:].max()) < 1e-9 * float(sigma[0])


@given(seed=seeds, count=counts)
def test_iso_c_of_a_non_matrix_is_the_mean_task_vector(seed: int, count: int) -> None:
    for shape in ((7,), (3, 2, 2, 2)):
        base, sources = models(seed, count, *shape)
        close(apply("iso_c", base, sources), apply("uniform", None, sources))
    flat = apply("iso_c", base.flatten(1), [source.flatten(1) for source in sources])
    close(apply("iso_c", base, sources, convolutions="matrix").flatten(1), flat)


@given(seed=seeds, t=st.floats(0, 1))
def test_slerp_is_symmetric_and_keeps_the_norm_of_unit_tensors(seed: int, t: float) -> None:
    _, (one, other) = models(seed, 2, 12)
    close(apply("slerp", None, [one, other], t=t), apply("slerp", None, [other, one], t=1 - t))
    units = [one / one.norm(), other / other.norm()]
    assert float(apply("slerp", None, units, t=t).norm()) == pytest.approx(1.0, abs=1e-4)


@given(seed=seeds, t=st.floats(0, 1))
def test_slerp_hits_its_endpoints_and_is_linear_for_parallel_tensors(seed: int, t: float) -> None:
    _, (one, other) = models(seed, 2, 12)
    assert torch.equal(apply("slerp", None, [one, other], t=0.0).float(), one)
    assert torch.equal(apply("slerp", None, [one, other], t=1.0).float(), other)
    close(apply("slerp", None, [one, 3 * one], t=t), one * (1 + 2 * t))
    close(apply("slerp", None, [one, torch.zeros(12)], t=t), one * (1 - t))


@given(seed=seeds, count=counts)
def test_karcher_has_the_mean_norm_and_minimizes_geodesic_distance(seed: int, count: int) -> None:
    base, others = models(seed, count, 40)
    sources = [3 * base + other - base for other in others]
    middle = apply("karcher", None, sources)
    assert float(middle.norm()) == pytest.approx(sum(float(source.norm()) for source in sources) / count, rel=1e-6)

    def spread(direction: Tensor) -> float:
        return sum(float(torch.cosine_similarity(direction, s.double(), dim=0).acos()) ** 2 for s in sources)

    generator = torch.Generator().manual_seed(seed)
    for _ in range(5):
        noise = 1e-2 * torch.randn(40, generator=generator, dtype=torch.float64)
        assert spread(middle) <= spread(middle + noise)


@given(seed=seeds)
def test_karcher_of_two_equal_norm_models_is_the_slerp_midpoint(seed: int) -> None:
    base, (one, other) = models(seed, 2, 40)
    one, other = (source / source.norm() for source in (one + 2 * base, other + 2 * base))
    close(apply("karcher", None, [one, other]), apply("slerp", None, [one, other], t=0.5))


@given(seed=seeds, count=counts)
def test_dare_at_full_density_equals_task_arithmetic_or_ties(seed: int, count: int) -> None:
    base, sources = models(seed, count, 5, 3)
    close(apply("dare", base, sources, density=1.0), apply("task_arithmetic", base, sources))
    ties = apply("ties", base, sources, density=1.0, alpha=0.5, combine="sum")
    close(apply("dare_ties", base, sources, density=1.0, alpha=0.5), ties)


@pytest.mark.parametrize("name", ["dare", "dare_ties"])
@pytest.mark.parametrize("density", [0.1, 0.5])
def test_dare_drops_a_fraction_of_the_deltas_and_rescales_the_rest(name: str, density: float) -> None:
    base, sources = torch.zeros(100_000), [torch.ones(100_000)]
    steps = [apply(name, base, sources, density=density, alpha=1.0, seed=seed) for seed in (1, 2)]
    for step in steps:
        assert sorted(set(step.tolist())) == pytest.approx([0, 1 / density])
        assert float(step.mean()) == pytest.approx(1, abs=0.05)
    both = float(((steps[0] > 0) & (steps[1] > 0)).double().mean())
    assert both == pytest.approx(density**2, abs=0.01), "masks of different seeds are independent"


@given(seed=seeds, density=st.floats(0.01, 1), gamma=st.floats(0, 0.5))
def test_breadcrumbs_keep_the_largest_changes_below_the_outliers(seed: int, density: float, gamma: float) -> None:
    base, sources = models(seed, 1, 40)
    change = apply("breadcrumbs", base, sources, density=density, gamma=gamma, alpha=1.0) - base.double()
    sizes = (sources[0].double() - base).abs()
    outliers = int(gamma * 40)
    kept = sizes.argsort(descending=True)[outliers : outliers + max(1, round(density * 40))]
    assert set(change.nonzero().flatten().tolist()) == set(kept.tolist())


@given(seed=seeds, count=counts)
def test_breadcrumbs_at_full_density_equals_task_arithmetic(seed: int, count: int) -> None:
    base, sources = models(seed, count, 5, 3)
    close(apply("breadcrumbs", base, sources, density=1.0, gamma=0.0), apply("task_arithmetic", base, sources))


def patched(seed: int, rank: int) -> tuple[Tensor, list[Tensor], Tensor]:
    """Three models, each of which changed rows and columns of its own; and the sum of the changes."""
    generator = torch.Generator().manual_seed(seed)
    base = torch.randn(12, 15, generator=generator, dtype=torch.float64)
    changes = []
    for number in range(3):
        change = torch.zeros_like(base)
        sides = (torch.randn(size, rank, generator=generator, dtype=torch.float64) for size in (4, 5))
        one, other = sides
        change[4 * number : 4 * number + 4, 5 * number : 5 * number + 5] = one @ other.T
        changes.append(change)
    return base, [base + change for change in changes], torch.stack(changes).sum(0)


@given(seed=seeds, rank=st.integers(1, 4))
@pytest.mark.parametrize("name", ["tsv_m", "wudi"])
def test_orthogonal_tasks_are_summed_unchanged(name: str, seed: int, rank: int) -> None:
    base, sources, total = patched(seed, rank)
    close(apply(name, base, sources), base + total, 1e-6)


@given(seed=seeds)
@pytest.mark.parametrize("name", ["tsv_m", "wudi", "wise_ft"])
def test_a_single_model_is_returned_unchanged(name: str, seed: int) -> None:
    base, sources = models(seed, 1, 6, 4)
    close(apply(name, base, sources, alpha=1.0), sources[0])


@given(seed=seeds, count=counts)
def test_wudi_minimizes_its_interference_objective(seed: int, count: int) -> None:
    base, sources = (
        torch.stack(tensors).double() for tensors in ([models(seed, count, 7, 5)[0]], models(seed, count, 7, 5)[1])
    )
    deltas = sources - base
    step = apply("wudi", base[0], list(sources)) - base[0]

    def disturbance(step: Tensor) -> Tensor:
        pull = RIDGE * count / 5 * (step - deltas.sum(0)).square().sum()
        return pull + torch.stack([((step - d) @ d.T).square().sum() / d.square().sum() for d in deltas]).sum()

    slope = torch.func.grad(disturbance)(step)
    assert float(slope.abs().max()) < 1e-8 * float(deltas.abs().max())


@given(seed=seeds, count=counts)
def test_iso_cts_with_only_the_common_subspace_equals_iso_c(seed: int, count: int) -> None:
    base, sources = models(seed, count, 9, 6)
    close(apply("iso_cts", base, sources, common=1.0), apply("iso_c", base, sources))


@given(seed=seeds, count=counts)
def test_the_iso_cts_update_is_isotropic(seed: int, count: int) -> None:
    base, sources = models(seed, count, 20, 30)
    sizes = torch.linalg.svdvals(apply("iso_cts", base, sources).double() - base)
    close(sizes, sizes.mean().expand(20))


@given(seed=seeds, t=st.floats(0, 1))
def test_nuslerp_is_slerp_of_the_task_vectors(seed: int, t: float) -> None:
    base, sources = models(seed, 2, 6, 4)
    close(apply("nuslerp", base, sources, t=t), base + apply("slerp", None, [s - base for s in sources], t=t))


@given(seed=seeds, count=counts, decay=st.floats(0, 0.99))
def test_ema_equals_the_average_kept_during_training(seed: int, count: int, decay: float) -> None:
    _, sources = models(seed, count, 6)
    kept = sources[0]
    for source in sources[1:]:
        kept = decay * kept + (1 - decay) * source
    close(apply("ema", None, sources, decay=decay), kept)


@given(seed=seeds, count=counts, latest=st.integers(1, 6))
def test_lawa_averages_the_latest_checkpoints(seed: int, count: int, latest: int) -> None:
    _, sources = models(seed, count, 6)
    close(apply("lawa", None, sources, latest=latest), torch.stack(sources[max(0, count - latest) :]).mean(0))


@given(seed=seeds, count=counts)
def test_wise_ft_interpolates_between_the_base_and_the_mean(seed: int, count: int) -> None:
    base, sources = models(seed, count, 6)
    mean = torch.stack(sources).mean(0)
    for alpha in (0.0, 0.25, 1.0):
        close(apply("wise_ft", base, sources, alpha=alpha), (1 - alpha) * base + alpha * mean)
