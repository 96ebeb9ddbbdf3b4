"""Merging tensor by tensor, from sources that are never in memory whole into a sink that keeps none."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from dataclasses import replace
from functools import partial
from heapq import nlargest
from inspect import signature
from typing import NamedTuple, Protocol

from torch import Tensor

from trainers.merging.apply import How, merge_tensor
from trainers.merging.own_options import differ, options_at, require_fitting
from trainers.merging.plan import Plan
from trainers.merging.sources import Header, shared
from trainers.numbers.parallel import ahead, one_core_each


class Made(NamedTuple):
    """A tensor of the merge, and how it came about."""

    name: str
    tensor: Tensor
    how: How


class Sink(Protocol):
    """Where merged tensors go."""

    def order(self, result: Mapping[str, Header]) -> list[str]:
        """Told first what will come; says in which order it wants it."""

    def put(self, made: Made) -> None:
        """The next tensor; the sink's from now on."""


class Kept:
    """A sink in memory. tensors: all that came."""

    def __init__(self) -> None:
        self.tensors: dict[str, Tensor] = {}

    def order(self, result: Mapping[str, Header]) -> list[str]:
        return list(result)

    def put(self, made: Made | str, tensor: Tensor | None = None) -> None:
        """Keep a tensor; `put(name, tensor)` is the first release's form."""
        if isinstance(made, Made):
            made, tensor, _ = made
        assert tensor is not None
        self.tensors[made] = tensor


def merge(plan: Plan, sink: Sink) -> None:
    """Merges tensors, `plan.threads` at the same time, and hands them over in order.

    Each is made by one thread, and so has the same bits however many there are.
    Memory: `plan.peak_bytes`, and what the sink keeps. Raises OptionInvalid: one is for tensors that are not there.
    """
    alike = set(shared(plan.models))
    if differ(plan.options):
        require_fitting(plan.method.name, plan.options, plan.result)
        last = max(1, len(plan.result) - 1)
        own = {name: options_at(plan.options, name, number / last) for number, name in enumerate(plan.result)}
        plan = replace(plan, own=own)
    sizes = {name: plan.result[name].like().nbytes for name in sink.order(plan.result)}
    put: Callable[..., None] = sink.put
    takes_name = sum(each.default is each.empty for each in signature(put).parameters.values()) == 2  # first release
    with one_core_each(plan.threads) as pool:
        for made in ahead(pool, partial(_made, plan, alike), sizes, sum(nlargest(plan.threads + 1, sizes.values()))):
            put(*made[:2]) if takes_name else put(made)
            del made  # its memory is for the next one


def _made(plan: Plan, alike: Set[str], name: str) -> Made:
    if name not in alike:
        return Made(name, plan.sources[0].tensor(name).clone(), How.KEPT)
    base = None if plan.base is None else plan.base.tensor(name)
    sources = [source.tensor(name) for source in plan.sources]
    return Made(name, *merge_tensor(plan.method, plan.options_of(name), name, base, sources))
