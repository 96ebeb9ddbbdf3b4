"""The comparison of a plain pass with one whose frozen blocks are skipped. It has no side effects."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from ripieno._shared.run_logging.scope import mute_logging
from ripieno.trainers.determinism import get_determinism, prefer_deterministic_kernels, use_determinism
from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.training.division_comparison import restore_attributes
from ripieno.trainers.training.frozen_cache.block_calls import FrozenBlocks
from ripieno.trainers.training.frozen_cache.operator_traces import Unshared
from ripieno.trainers.training.frozen_cache.sample_rows import RowLayout
from ripieno.trainers.training.frozen_cache.saved_state import SavedState

if TYPE_CHECKING:
    from ripieno.trainers.training.worker_context import Context

EXACT, TF32, COARSE = 1e-4, 5e-3, 3e-2
"""The relative errors that rounding explains: with 32 bits, on an accelerator, and with 16 bits."""

BATCH_DEPENDENT = "a sample's output depends on the rest of its batch or on its padding"

NOISE = 30.0
"""The size of the values that replace padding in a test. They must outweigh real ones, and fit in 16 bits."""

type Compute = Callable[[Any], Any]


class Differs(Unshared):
    """Reuse gives other numbers than a plain pass."""


class Inconclusive(Unshared):
    """The present weights give no finite result, so nothing could be compared."""


@contextmanager
def isolate(context: Context, model: nn.Module) -> Iterator[None]:
    """Seed the RNGs, and undo the block's changes to them, to the model and to the task."""
    saved = SavedState(context.task, model, (parameter for parameter in model.parameters() if parameter.requires_grad))
    try:
        with seed_rngs(0, context.device), restore_attributes([*model.modules(), context.task]), mute_logging():
            yield
    finally:
        saved.restore()


def require_close(got: Sequence[Tensor], plain: Sequence[Tensor], tolerance: float, why: str) -> None:
    """Raise Differs unless each tensor is within this share of its plain one's norm."""
    if len(got) != len(plain):
        raise Differs(why)
    for first, other in zip(got, plain, strict=True):
        if first.is_nested or other.is_nested or (first.shape, first.dtype) != (other.shape, other.dtype):
            raise Differs(why)
        if torch.allclose(first, other, rtol=0, atol=0, equal_nan=True):
            continue
        if not (other.is_floating_point() and (first - other).float().norm() <= tolerance * other.float().norm()):
            raise Differs(why)


def _disturb_padding(joined: Tensor, plain: Tensor) -> Tensor:
    noise = NOISE * torch.arange(joined.numel(), device=joined.device).sin().view_as(joined)
    return joined.where(joined == plain, noise.to(joined.dtype)) if joined.is_floating_point() else joined


@dataclass(slots=True)
class Audit:
    """Two passes of `compute` on a batch, in the order of the methods. Both raise Unshared.

    Attributes:
        costs: Those of the batch's samples, if the task has any.
        tolerance: The relative error that rounding explains. It is known from the first call of the blocks.
    """

    context: Context
    model: nn.Module
    blocks: FrozenBlocks
    compute: Compute
    batch: Any
    costs: Tensor | None
    tolerance: float = EXACT
    _outputs: list[list[Tensor]] = field(default_factory=list)
    _result: list[Tensor] = field(default_factory=list)

    def run_plainly(self, examine: Callable[[list[Tensor], list[Tensor]], None]) -> set[str]:
        """Run the plain pass, and return the names of the buffers that it changes.

        Args:
            examine: Gets the inputs and outputs of the blocks, while the task's code has the model set up for them.
        """
        kind, run_mode = self.context.device.type, get_determinism()
        is_coarse = any(each.element_size() < 4 for each in self.model.parameters())

        def call_owner(inputs: list[Tensor]) -> Any:
            self.tolerance = (
                COARSE if is_coarse or torch.is_autocast_enabled(kind) else EXACT if kind == "cpu" else TF32
            )
            given, outputs = [tensor.clone() for tensor in inputs], list[Tensor]()
            result = self.blocks.run_plainly(self.model, inputs, outputs)
            self._outputs.append(outputs)
            with use_determinism(run_mode):  # a trace must have the operators of the run's own passes
                examine(given, outputs)
            return result

        values, buffers = self._run(call_owner)
        if not all(value.isfinite().all() for value in values):
            raise Inconclusive("the loss or a metric is not finite")
        if not self._outputs:
            raise Unshared("their inputs have gradients, or other arguments in each pass")
        self._result = [*values, *buffers.values()]
        return {name for name, before in self.model.named_buffers() if not torch.equal(before, buffers[name])}

    def require_same_result(self, rows: RowLayout | None, tolerance: float, *, is_noisy: bool = False) -> None:
        """Skip the blocks, and use their plain outputs with zeros as padding. Compare result, gradient and buffers.

        Args:
            is_noisy: Pad with large values, which reveal a use of the padding that is slight or rare, as in a maximum.
        """
        remaining = iter(self._outputs)

        def call_owner(inputs: list[Tensor]) -> Any:
            outputs = [output.clone() for output in next(remaining)]
            if rows is not None:
                lengths = rows.find_lengths(inputs, self.costs)
                parts = [rows.select_outputs(outputs, row, length) for row, length in enumerate(lengths)]
                joined = rows.join_rows(inputs, parts, lengths)
                outputs = [*map(_disturb_padding, joined, outputs)] if is_noisy else joined
            return self.blocks.run_with(self.model, inputs, outputs)

        values, buffers = self._run(call_owner)
        cause = "their output for padding, or on a side effect" if rows and rows.padded else "a side effect of theirs"
        require_close([*values, *buffers.values()], self._result, tolerance, f"the result depends on {cause}")

    def _run(self, call_owner: Callable[[list[Tensor]], Any]) -> tuple[list[Tensor], dict[str, Tensor]]:
        """Return the numbers of the result, followed by the first one's gradient, and the buffers after the pass."""
        trained = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        with isolate(self.context, self.model), prefer_deterministic_kernels():
            with self.blocks.intercept(self.model, call_owner):
                leaves = tree_leaves(self.compute(deepcopy(self.batch)))
            values = [torch.as_tensor(leaf) for leaf in leaves if isinstance(leaf, Tensor | int | float)]
            if values and values[0].requires_grad:
                gradients = torch.autograd.grad(values[0], trained, materialize_grads=True)
                values.append(torch.cat([gradient.to_dense().flatten() for gradient in gradients]))
            buffers = {name: buffer.detach().clone() for name, buffer in self.model.named_buffers()}
        return [value.detach() for value in values], buffers
