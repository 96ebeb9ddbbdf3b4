"""Calls of the module that contains the frozen blocks: up to their output, or with a given output in their place."""

from __future__ import annotations

import gc
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial, wraps
from hashlib import sha256
from itertools import count
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn
from torch.utils._pytree import TreeSpec, tree_flatten, tree_unflatten

from ripieno.trainers.rng_seeding import save_rngs
from ripieno.trainers.training.frozen_cache.operator_traces import (
    CONSTANTS,
    OperatorCheck,
    Recorder,
    ShapeOnlyPass,
    Unshared,
)

MASK = "attention_mask"
REORDERED = "they are not called in the same order in every pass"
SIZES = re.compile(r"(?<![\w.#])(-?\d+|[0-9a-f]{64})(?![\w.])")  # integers, and the hashes of tensors made from arrays


class Tree(NamedTuple):
    """Nested arguments or outputs, apart from their tensors. Those have `...` in `leaves`."""

    structure: TreeSpec
    leaves: tuple[Any, ...]

    @classmethod
    def split(cls, value: Any) -> tuple[Tree | None, list[Tensor]]:
        """Return a value's tree and its tensors. An object that is no tensor, constant or container leaves no tree."""
        leaves, structure = tree_flatten(value)
        is_plain = all(isinstance(leaf, (Tensor, *CONSTANTS)) and leaf is not ... for leaf in leaves)
        tree = cls(structure, tuple(... if isinstance(leaf, Tensor) else leaf for leaf in leaves))
        return tree if is_plain else None, [leaf for leaf in leaves if isinstance(leaf, Tensor)]

    def join(self, tensors: Sequence[Tensor]) -> Any:
        remaining = iter(tensors)
        return tree_unflatten([next(remaining) if leaf is ... else leaf for leaf in self.leaves], self.structure)


class Trace(NamedTuple):
    """All that decides the blocks' output, besides the values of the inputs and of the weights named in `held`.

    Attributes:
        reads_table: See `Recorder`.
    """

    steps: Sequence[tuple[str, Any]]
    output: str
    digest: bytes
    held: tuple[str, ...]
    reads_table: bool

    def hash_outline(self) -> int:
        """Return a hash of the steps without their sizes. It differs between lengths only if the code branches."""
        return hash(SIZES.sub("", "\n".join([text for text, _ in self.steps])))


class _Skipped(Tensor):
    """The output of a block that did not run."""

    @classmethod
    def __torch_function__(cls, *_: object, **__: object) -> NoReturn:
        raise Unshared("the output of an inner block is used again later")


class _Reached(BaseException):
    """Ends a pass at the last block."""


@contextmanager
def replace_forward(module: nn.Module, call: Callable[[Callable[..., Any], Any, Any], Any]) -> Iterator[None]:
    """Send a module's passes to `call`, with its own `forward`, the positional and the keyword arguments."""
    forward, own = module.forward, vars(module).get("forward")
    vars(module)["forward"] = wraps(forward)(lambda *args, **kwargs: call(forward, args, kwargs))
    try:
        yield
    finally:
        del vars(module)["forward"]
        vars(module).update({"forward": own} if own else {})


@contextmanager
def run_eagerly() -> Iterator[None]:
    """Keep compiled functions from hiding their operators. Without the compiler's import there are none."""
    with torch.compiler.set_stance("force_eager") if "torch._dynamo" in sys.modules else nullcontext():
        yield


def list_held(model: nn.Module) -> dict[str, Tensor]:
    return {**dict(model.named_parameters()), **dict(model.named_buffers())}


@dataclass(frozen=True, slots=True)
class FrozenBlocks:
    """Frozen modules that are called one after the other, and whose outputs only they read, but for the last.

    Attributes:
        owner: The name of the module that gets the samples and calls the blocks.
        arguments: Its positional and keyword arguments.
        names: The frozen modules that it calls, up to the last block. Those before `first` always run.
        outputs: What each returns.
    """

    owner: str
    arguments: Tree
    names: tuple[str, ...]
    outputs: tuple[Tree | None, ...]
    first: int

    @property
    def mask(self) -> int | None:
        """The position of the attention mask among the tensors of `arguments`."""
        places = [torch.tensor(place) for place in range(self.arguments.leaves.count(...))]
        mask = self.arguments.join(places)[1].get(MASK)
        return int(mask) if isinstance(mask, Tensor) else None

    def __str__(self) -> str:
        return " to ".join(dict.fromkeys(name or "the model" for name in (self.names[self.first], self.names[-1])))

    @contextmanager
    def intercept(self, model: nn.Module, call: Callable[[list[Tensor]], Any]) -> Iterator[None]:
        """Send the owner's passes to `call`, with their tensors. Those with other arguments run as usual."""
        is_inside = False

        def choose(forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
            nonlocal is_inside
            tree, inputs = (None, []) if is_inside else Tree.split((args, kwargs))
            if tree != self.arguments or any(tensor.requires_grad for tensor in inputs):
                return forward(*args, **kwargs)
            is_inside = True
            try:
                return call(inputs)
            finally:
                is_inside = False

        with replace_forward(model.get_submodule(self.owner), choose):
            yield

    def run_plainly(self, model: nn.Module, inputs: Sequence[Tensor], outputs: list[Tensor]) -> Any:
        """Call the owner, and add copies of the last block's tensors to `outputs`."""

        def copy_last(position: int, run: Callable[[], Any]) -> Any:
            output = run()
            if position == len(self.names) - 1:
                outputs.extend(tensor.detach().clone() for tensor in self._split_output(output))
            return output

        return self._call_owner(model, inputs, copy_last)

    def run_with(self, model: nn.Module, inputs: Sequence[Tensor], outputs: Sequence[Tensor]) -> Any:
        """Call the owner without running the blocks. The last one returns `outputs`."""
        skipped = torch.empty(0, device="meta").as_subclass(_Skipped)

        def skip(position: int, run: Callable[[], Any]) -> Any:
            if position < self.first or (tree := self.outputs[position]) is None:
                return run()
            return tree.join(outputs if position == len(self.names) - 1 else [skipped] * len(tree.leaves))

        return self._call_owner(model, inputs, skip)

    def record(self, model: nn.Module, inputs: Sequence[Tensor]) -> tuple[list[Tensor], Trace]:
        """Compute the last block's tensors and their trace. Raises Unshared."""
        held = list_held(model)
        recorder = Recorder(held, is_strict=True)
        outputs, text = self._run_blocks(model, [tensor.clone() for tensor in inputs], recorder)
        steps = [(step.text, step.result) for step in recorder.steps]
        digest = sha256("\n".join([*(step.text for step in recorder.steps), text]).encode()).digest()
        read = {origin.name for step in recorder.steps for origin in step.read} | set(text.split())
        return outputs, Trace(steps, text, digest, tuple(name for name in held if name in read), recorder.reads_table())

    def repeat(self, model: nn.Module, inputs: Sequence[Tensor], trace: Trace) -> list[Tensor]:
        """Return the outputs of `record` sooner, for inputs whose shapes have this trace. Raises Unshared."""
        check = OperatorCheck(trace.steps)
        outputs, _ = self._run_blocks(model, [tensor.clone() for tensor in inputs], check)
        if any(check.remaining):
            raise Unshared(REORDERED)
        return outputs

    def require_trace(
        self, model: nn.Module, held: Mapping[str, Tensor], inputs: Sequence[Tensor], trace: Trace
    ) -> None:
        """Raise Unshared unless these inputs would give this trace now. Nothing is computed."""
        shape_only = ShapeOnlyPass(held, trace.steps)
        if self._run_blocks(model, inputs, shape_only)[1] != trace.output or any(shape_only.remaining):
            raise Unshared(REORDERED)

    def _run_blocks(
        self, model: nn.Module, inputs: Sequence[Tensor], watch: Recorder | ShapeOnlyPass | OperatorCheck
    ) -> tuple[list[Tensor], str]:
        reached: list[Tensor] = []

        def stop_at_last(position: int, run: Callable[[], Any]) -> Any:
            if position < len(self.names) - 1:
                return run()
            reached.extend(self._split_output(run()))
            raise _Reached

        mask, generators = self.arguments.join(inputs)[1].get(MASK), save_rngs(inputs[0].device)
        for tensor in inputs:
            watch.add_input(tensor, is_mask=tensor is mask)
        try:
            with torch.no_grad(), run_eagerly(), watch:
                self._call_owner(model, inputs, stop_at_last)
        except _Reached:
            pass
        text = "" if isinstance(watch, OperatorCheck) else " ".join([watch.encode(tensor, []) for tensor in reached])
        outputs = [] if isinstance(watch, ShapeOnlyPass) else [tensor.detach().clone() for tensor in reached]
        reached.clear()
        if save_rngs(inputs[0].device) != generators:
            raise Unshared("they draw random numbers")
        if watch.keeps_results():
            gc.collect()
        if watch.keeps_results():
            raise Unshared("an attribute, a hook or a variable keeps one of their tensors")
        return outputs, text

    def _split_output(self, output: Any) -> list[Tensor]:
        tree, tensors = Tree.split(output)
        if tree != self.outputs[-1]:
            raise Unshared("their output has another structure in some passes")
        return tensors

    def _call_owner(
        self, model: nn.Module, inputs: Sequence[Tensor], handle: Callable[[int, Callable[[], Any]], Any]
    ) -> Any:
        """Call the owner. `handle` gets the position of each of `names` as it is called, and the call."""
        positions = count()
        is_inside = is_done = False

        def enter(name: str, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
            nonlocal is_inside, is_done
            if is_inside or is_done:
                return forward(*args, **kwargs)
            if self.names[position := next(positions)] != name:
                raise Unshared(REORDERED)
            is_inside = True
            output = handle(position, partial(forward, *args, **kwargs))
            is_inside, is_done = False, position == len(self.names) - 1
            return output

        with ExitStack() as stack:
            for name in set(self.names):
                stack.enter_context(replace_forward(model.get_submodule(name), partial(enter, name)))
            args, kwargs = self.arguments.join(inputs)
            result = model.get_submodule(self.owner).forward(*args, **kwargs)
        if not is_done:
            raise Unshared(REORDERED)
        return result
