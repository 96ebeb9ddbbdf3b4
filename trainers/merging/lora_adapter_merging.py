"""Merging of LoRA adapters by their product BA.

Averaging A and B separately does not average BA. The merge method is therefore applied to BA, and the result is
factorized again.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from ripieno.trainers.merging.merge_plan import Plan
from ripieno.trainers.merging.source_model_interface import Header, Source
from ripieno.trainers.merging.streaming_merge import Kept, MergedTensor, merge

LORA_A = re.compile(r"(lora_(?:embedding_)?)A(?![A-Za-z0-9_])")
"""Matches peft's name of LoRA's A factor."""


class LoraFactors(NamedTuple):
    """The names of the factors A [r, n] and B [m, r]."""

    a: str
    b: str


def find_lora_products(headers: Mapping[str, Header]) -> Mapping[str, LoraFactors]:
    """Find the pairs of LoRA matrices, keyed by a new name for their product."""
    found = {}
    for name, header in headers.items():
        other = LORA_A.sub(r"\1B", name, count=1)
        if other != name and other in headers and len(header.shape) == len(headers[other].shape) == 2:
            found[LORA_A.sub(r"\1BA", name, count=1)] = LoraFactors(name, other)
    return found


def merge_by_products(plan: Plan, skipped: Collection[str] = ()) -> Mapping[str, Tensor]:
    """Merge in memory. Where both LoRA factors differ, merge BA and keep its best rank-r approximation.

    The tensors in `skipped` are neither read nor returned.

    Cost: one SVD per product; 20 s for 4096 x 4096.
    Source: Eckart and Young 1936; equals combination_type "svd" of peft's `add_weighted_adapter`.
    """
    products = {
        name: product
        for name, product in find_lora_products(plan.result).items()
        if _differ(plan.models, product.a) and _differ(plan.models, product.b)
    }
    sources = tuple(ProductSource(source, products) for source in plan.sources)
    base = None if plan.base is None else ProductSource(plan.base, products)
    ranks = {name: plan.result[product.a].shape[0] for name, product in products.items()}
    sink = FactorizingSink(products, ranks, skipped)
    merge(replace(plan, sources=sources, base=base), sink)
    return sink.tensors


@dataclass(frozen=True, slots=True)
class ProductSource:
    """A `Source` with each pair of factors replaced by its product."""

    source: Source
    products: Mapping[str, LoraFactors]

    @property
    def name(self) -> str:
        return self.source.name

    @property
    def headers(self) -> Mapping[str, Header]:
        headers = dict(self.source.headers)
        for name, (a, b) in self.products.items():
            first, second = headers.pop(a), headers.pop(b)
            headers[name] = Header((second.shape[0], first.shape[1]), first.dtype)
        return headers

    @property
    def files(self) -> tuple[Path, ...]:
        return self.source.files

    def tensor(self, name: str) -> Tensor:
        if name not in self.products:
            return self.source.tensor(name)
        a, b = map(self.source.tensor, self.products[name])
        return b @ a


class FactorizingSink(Kept):
    """An in-memory sink that factorizes each product at the given rank."""

    def __init__(self, products: Mapping[str, LoraFactors], ranks: Mapping[str, int], skipped: Collection[str]) -> None:
        super().__init__()
        self._products, self._ranks, self._skipped = products, ranks, skipped

    def order(self, result: Mapping[str, Header]) -> list[str]:
        return [name for name in result if name not in self._skipped]

    def put(self, made: MergedTensor) -> None:  # type: ignore[override]  # only `merge` calls it
        if made.name not in self._products:
            super().put(made)
            return
        left, lengths, right = torch.linalg.svd(made.tensor.float(), full_matrices=False)
        rank, roots = self._ranks[made.name], lengths.sqrt()
        a, b = self._products[made.name]
        self.tensors[a] = (roots[:rank, None] * right[:rank]).to(made.tensor.dtype)
        self.tensors[b] = (left[:, :rank] * roots[:rank]).to(made.tensor.dtype)


def _differ(models: Sequence[Source], name: str) -> bool:
    first = models[0].tensor(name)
    return any(not torch.equal(first, model.tensor(name)) for model in models[1:])
