"""The search, in one watched pass, for the frozen blocks whose replacement would save the most."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from math import inf
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ripieno.trainers.data.batch_collation import map_batch
from ripieno.trainers.rng_seeding import save_rngs
from ripieno.trainers.training.frozen_cache.block_calls import (
    MASK,
    FrozenBlocks,
    Tree,
    list_held,
    replace_forward,
    run_eagerly,
)
from ripieno.trainers.training.frozen_cache.operator_traces import Origin, Recorder, Step, Unshared

INNER_SHARE = 0.9
"""An inner module owns the blocks if it has this share of the saving, since it gets the attention mask by name."""

RANDOM_INPUTS = "their inputs are random, as with augmentation"


class Found(NamedTuple):
    """Frozen blocks, and what the pass showed of them.

    Attributes:
        steps: All of the owner's steps until the last block returns.
        products: The multiplications by weights in the blocks.
        size_bytes: The size of their output.
        obstacle: Why they end where they do.
        all_products: The multiplications of the whole pass.
        reads_state: See `Recorder`.
    """

    blocks: FrozenBlocks
    steps: Sequence[Step]
    products: float
    size_bytes: int
    obstacle: str
    all_products: float
    reads_state: bool


@dataclass(slots=True)
class _ModuleCall:
    """One call of a module. Its steps are those from `start` until `end`."""

    name: str
    depth: int
    start: int
    arguments: Tree | None  # None also if they depend on weights
    is_frozen: bool
    end: int = 0
    output: Tree | None = None
    returned: list[Origin] = field(default_factory=list)
    inner: list[_ModuleCall] = field(default_factory=list)

    def iter_calls(self) -> Iterator[_ModuleCall]:
        for call in self.inner:
            yield call
            yield from call.iter_calls()

    def iter_frozen(self) -> Iterator[_ModuleCall]:
        """Yield the outermost calls of frozen modules within this one."""
        for call in self.inner:
            yield from [call] if call.is_frozen else call.iter_frozen()


class _Survey:
    """The steps and the module calls of one pass."""

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        self.recorder, self._device = Recorder(list_held(model), is_strict=False), device
        self._open = [root := _ModuleCall("", 0, 0, None, is_frozen=False)]
        self.root, self._generators = root, save_rngs(device)
        self._frozen = {each for each in model.modules() if not any(one.requires_grad for one in each.parameters())}
        self.first_draw = inf, ""  # the step before which it was found, and the obstacle

    def add_inputs(self, part: Any) -> None:
        if isinstance(part, Tensor):
            self.recorder.add_input(part)
        elif hasattr(part, "values") and callable(part.values):  # a tokenizer's output
            map_batch([*part.values()], self.add_inputs)

    def run_module(self, name: str, module: nn.Module, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        recorder = self.recorder
        with recorder.pause():
            tree, inputs = Tree.split((args, kwargs))
            self._note_draws(self._open[-1])
            if any(origin and origin.has_weights for origin in map(recorder.find_origin, inputs)) or not inputs:
                tree = None
            for tensor in inputs if tree else ():
                if tensor is kwargs.get(MASK) or recorder.find_origin(tensor) is None:
                    recorder.add_input(tensor, is_mask=tensor is kwargs.get(MASK))
        call = _ModuleCall(name, len(self._open), len(recorder.steps), tree, module in self._frozen)
        self._open[-1].inner.append(call)
        self._open.append(call)
        try:
            output = forward(*args, **kwargs)
        finally:
            self._open.pop()
            call.end = len(recorder.steps)
        with recorder.pause():
            call.output, tensors = Tree.split(output)
            call.returned = [origin for origin in map(recorder.find_origin, tensors) if origin]
            self._note_draws(call)
        return output

    def _note_draws(self, call: _ModuleCall) -> None:
        if self.first_draw[0] == inf and save_rngs(self._device) != self._generators:
            why = f"{call.name or 'the model'} draws random numbers, as dropout does in train mode"
            self.first_draw = len(self.recorder.steps) - 1, RANDOM_INPUTS if call is self.root else why


def find_blocks(model: nn.Module, compute: Callable[[Any], Any], batch: Any, device: torch.device) -> Found:
    """Run `compute` on a batch, and return the leading frozen blocks with the most work. Raises Unshared."""
    survey = _Survey(model, device)
    map_batch(batch, survey.add_inputs)
    with ExitStack() as stack:
        for name, module in model.named_modules():
            if isinstance(module, torch.jit.ScriptModule) or hasattr(module, "_orig_mod"):
                raise Unshared(f"{name or 'the model'} is compiled")
            stack.enter_context(replace_forward(module, partial(survey.run_module, name, module)))
        with run_eagerly(), survey.recorder:
            compute(batch)
    if survey.recorder.writes_parameters:
        raise Unshared("the model or the loss modifies a parameter")
    owners = [call for call in survey.root.iter_calls() if call.arguments]
    options = [
        (owner.depth, found)
        for owner in owners
        for calls in ([*owner.iter_frozen()], [owner] if owner.is_frozen else [])
        for found in _iter_runs(survey, owner, calls)
    ]
    if not (most := max((found.products for _, found in options), default=0)):
        raise Unshared(_find_obstacle(survey, owners[0])[1] if owners else "no module is called with the samples")
    inner = [(depth, found) for depth, found in options if found.products >= INNER_SHARE * most]

    def rank(option: tuple[int, Found]) -> tuple[float, ...]:
        depth, found = option
        return depth, found.products, -found.size_bytes, -len(found.blocks.names), -found.blocks.first

    return max(inner, key=rank)[1]


def _find_obstacle(survey: _Survey, owner: _ModuleCall) -> tuple[float, str]:
    """Return the owner's first step that cannot be reused, and why."""
    steps = enumerate(survey.recorder.steps[owner.start : owner.end], owner.start)
    first = next(((number, step.obstacle) for number, step in steps if step.obstacle), (inf, ""))
    number, why = min(survey.first_draw, first)
    return number, why or "no frozen module passes its output to the next one alone"


def _iter_runs(survey: _Survey, owner: _ModuleCall, calls: Sequence[_ModuleCall]) -> Iterator[Found]:
    """Yield, for each call before the obstacle, the longest run of calls that it can end."""
    steps, (end, obstacle) = survey.recorder.steps, _find_obstacle(survey, owner)
    calls = [call for call in calls if call.end <= end]
    positions = {step: position for position, call in enumerate(calls) for step in range(call.start, call.end)}
    readers: list[dict[str, float]] = [{} for _ in calls]  # for each call's tensors, the last other call to read them
    passers = defaultdict(list)  # a call may return its input, as dropout does in eval mode
    for position, call in enumerate(calls):
        for origin in call.returned:
            passers[origin.name].append(position)
    for number, step in enumerate(steps if calls else ()):
        for origin in step.read:
            for maker in (positions.get(origin.step), *passers.get(origin.name, ())):
                if maker is not None and calls[maker].end <= number:
                    readers[maker][origin.name] = max(positions.get(number, inf), readers[maker].get(origin.name, 0))
    products = [sum(step.products for step in steps[call.start : call.end]) for call in calls]
    total = sum(step.products for step in steps) if calls else 0.0
    for last, call in enumerate(calls):
        returned, first = {origin.name for origin in call.returned}, last + 1
        while first and calls[first - 1].output and all(
            reader <= last or name in returned for name, reader in readers[first - 1].items()
        ):  # fmt: skip
            first -= 1
        if first <= last:
            assert owner.arguments is not None
            names, outputs = zip(*((each.name, each.output) for each in calls[: last + 1]), strict=True)
            yield Found(
                FrozenBlocks(owner.name, owner.arguments, names, outputs, first),
                steps[owner.start : call.end],
                sum(products[first : last + 1]),
                sum(origin.size_bytes for origin in call.returned),
                obstacle,
                total,
                survey.recorder.reads_state,
            )
