"""The inverse that takes a table model's outputs back to the units of its dataset's last column.

The dataset's transform, `Task.collate` or the loss may change those units. An inverse is used only if the user has
declared it, or if it reproduces the column on rows that span its range.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from copy import copy
from typing import Any

import torch
from torch import Tensor, nn

from ripieno.trainers.data.arrow.dataset import ArrowData
from ripieno.trainers.data.arrow.transform_recording import record_function
from ripieno.trainers.data.batch_collation import load_batch
from ripieno.trainers.data.dataset_interface import unwrap_subsets
from ripieno.trainers.determinism import prefer_deterministic_kernels
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.rng_seeding import seed_rngs
from ripieno.trainers.standalone_predictor import VALUES
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.metrics import Weighted
from ripieno.trainers.tasks.model_outputs import get_logits
from ripieno.trainers.tasks.output_kinds import find_output_kind
from ripieno.trainers.tasks.task_base_class import Task
from ripieno.trainers.training.worker_context import Context

Function = Callable[[Tensor], Tensor]

LINKS: tuple[tuple[Function, Function], ...] = (
    (lambda y: y, lambda z: z),
    (torch.log, torch.exp),
    (torch.log1p, torch.expm1),
    (torch.sqrt, lambda z: z.clamp_min(0).square()),
)
"""The functions g, with their increasing inverses, for which targets of the form a·g(y) + b are recognized."""

SCANNED_ROWS, COMPARED_ROWS = 100_000, 32
MIN_DISTINCT = 3  # any function fits two values
TOLERANCE = 2e-5  # of the transformed targets' range
MAX_RESIDUAL = 1e-3  # of the loss for outputs that equal the targets
BISECTIONS, ASINH_BOUND = 45, 40.0
DECLARE = "Give the ArrowData inverse_transform=lambda y: …, or `lambda y: y` to keep the outputs as they are"


def find_target_inverse(context: Context, module: nn.Module | None, split: Split) -> list[Any]:
    """Return the steps of the inverse, for `restore_targets`. Empty if the outputs need none.

    Args:
        module: The model, with any weights. It is left in eval mode. Without it, the loss is not examined.

    Raises:
        DataInvalid: The outputs are in other units, and there is no such inverse.
    Cost: For a regression, three passes on 32 rows; 50 if the loss changes the units.
    """
    task, data = context.task._bind_split(split), unwrap_subsets(context.dataset(split))
    if type(data) is not ArrowData:
        return []
    name, declared, rows = f"{type(task).__name__}.data", data._inverse_transform, _choose_rows(data)
    raw = data._gather_targets(rows)
    if raw is None and declared is None:
        return []

    def load() -> Any:  # the task may change a batch in place
        return load_batch(data, rows, context.device, context.get_collate(split))

    targets = outputs = None
    with suppress(Exception):  # the model may need a GPU, or a call that only its task knows
        targets = task.select_batch_targets(load())
        outputs = None if module is None else get_logits(task._compute_outputs(module.eval(), load()))
    outputs = outputs if isinstance(outputs, Tensor) else None
    targets = targets.cpu() if isinstance(targets, Tensor) else raw
    are_indices = targets is not None and targets.dim() == 1 and not targets.is_floating_point()
    classifies = are_indices and not task.quantiles and (outputs is None or outputs[0].numel() > 1)
    shape = next((part.shape for part in (outputs, targets) if part is not None), (2,))
    example = torch.arange(2) if classifies else torch.ones(shape)
    if declared is not None:
        try:
            return record_function(declared, example)
        except Exception as error:  # from the user's code
            problem = f"its inverse_transform cannot be saved with the model ({type(error).__name__}: {error})"
            raise DataInvalid(name, f"{problem}. Write it with tensor operations that treat each row alone") from error
    if raw is None or targets is None or targets.numel() != raw.numel():  # such as one-hot rows, which have no units
        return []
    if classifies:
        offsets = (raw.flatten() - targets).unique().tolist()
        is_shifted = len(offsets) == 1 and offsets[0] and len(targets.unique()) > 1 and offsets[0] == int(offsets[0])
        return record_function(lambda index: index + int(offsets[0]), example) if is_shifted else []
    if module is not None and outputs is not None:
        if ((targets >= 0) & (targets <= 1)).all() and find_output_kind(task, module, load(), outputs) != VALUES:
            return []
        if task._has_custom_loss and _ignores_targets(task, module, load):
            return []
        if task._has_custom_loss and outputs.numel() == targets.numel():
            targets = _find_best_outputs(task, module, load, outputs, targets, raw)
    is_binary = ((targets == 0) | (targets == 1)).all()
    if is_binary or any(_are_equal(targets, column) for column in data._gather(rows)):
        return []
    inverse = _fit_inverse(raw.reshape(len(rows), -1), targets.reshape(len(rows), -1), ascends=bool(task.quantiles))
    if inverse is None or not (outputs is None or task.quantiles or outputs.numel() == raw.numel()):
        raise DataInvalid(
            name,
            f"the model does not predict {data.columns[-1]!r} in that column's units, and Ripieno finds no function "
            f"that converts its outputs. {DECLARE}",
        )
    return record_function(inverse, example)


def _choose_rows(data: ArrowData) -> Tensor:
    """Return rows whose targets are spread evenly over the distinct values, including both ends."""
    rows = _spread(len(data), SCANNED_ROWS)
    if (targets := data._gather_targets(rows)) is None:
        return rows[:COMPARED_ROWS]
    values, order = targets.reshape(len(rows), -1).double().nan_to_num(0, 0, 0).sum(1).sort(stable=True)
    firsts = order[torch.cat([torch.tensor([True]), values.diff() != 0])]
    return rows[firsts[_spread(len(firsts), COMPARED_ROWS)]]


def _spread(size: int, count: int) -> Tensor:
    return torch.linspace(0, size - 1, min(size, count), dtype=torch.float64).round().long()


def _are_equal(targets: Tensor, column: Any) -> bool:
    """Compare where the targets are known. A transform may also fill in the missing ones."""
    if not isinstance(column, Tensor) or column.numel() != targets.numel():
        return False
    found, own = targets.double().flatten(), column.double().flatten()
    known = found.isfinite() & own.isfinite()
    return bool(known.any()) and torch.allclose(found[known], own[known], rtol=_get_rounding(targets), atol=1e-12)


def _get_rounding(values: Tensor) -> float:
    return max(1e-6, torch.finfo(values.dtype).eps if values.is_floating_point() else 0)


def _ignores_targets(task: Task, module: nn.Module, load: Callable[[], Any]) -> bool:
    """Return whether the loss stays the same with other targets, as an autoencoder's does."""
    with suppress(Exception):  # the batch may have any form
        losses = []
        for shift in (0, 1):
            *inputs, targets = load()
            with seed_rngs(0, targets.device), prefer_deterministic_kernels():
                losses.append(_compute_loss(task, module, [*inputs, targets + shift]))
        return torch.equal(*losses)
    return False


def _compute_loss(task: Task, module: nn.Module, batch: Any) -> Tensor:
    loss = copy(task).loss(module, batch)  # the task may keep a running mean
    return torch.as_tensor(loss.mean if isinstance(loss, Weighted) else loss)


def _find_best_outputs(
    task: Task, module: nn.Module, load: Callable[[], Any], outputs: Tensor, targets: Tensor, raw: Tensor
) -> Tensor:
    """Return the outputs that the task's loss asks for, flattened. They are NaN if their units are unknown."""
    targets = targets.double().flatten()

    def evaluate(made_up: Tensor) -> tuple[Tensor, Tensor]:
        leaf = made_up.to(outputs).reshape(outputs.shape).requires_grad_()
        stand_in: Any = copy(module)
        stand_in.forward = lambda *_, **__: leaf.clone()
        with torch.enable_grad():
            loss = _compute_loss(task, stand_in, load())
            return loss.detach(), torch.autograd.grad(loss, leaf)[0].flatten().cpu()

    try:
        best = _minimize_loss(lambda made_up: evaluate(made_up)[1], targets)
        # A penalty also moves the minimum, but leaves an error there.
        if best is targets or evaluate(best)[0].abs() <= MAX_RESIDUAL * evaluate(targets)[0].abs():
            return best
    except Exception:  # the loss calls only submodules, so the model's own method may undo a transform
        if _are_equal(targets, raw):
            return targets
    return torch.full_like(targets, torch.nan)


def _minimize_loss(compute_slopes: Function, targets: Tensor) -> Tensor:
    """Return the outputs that the loss asks for, or NaN for those that have no best value.

    If that is true of nearly all, as for a ranking loss, the loss sets no units and the result is `targets`.
    """
    step = 1e-2 * targets.abs() + 1e-6
    if not ((compute_slopes(targets + step) < 0) | (compute_slopes(targets - step) > 0)).any():
        return targets
    low, high = torch.full_like(targets, -ASINH_BOUND), torch.full_like(targets, ASINH_BOUND)
    for _ in range(BISECTIONS):
        middle = (low + high) / 2
        slopes = compute_slopes(middle.sinh())
        is_above = torch.where(slopes.isnan(), middle > 0, slopes > 0)
        low, high = torch.where(is_above, low, middle), torch.where(is_above, middle, high)
    best = high.sinh()
    step = 1e-2 * best.abs() + 1e-4
    is_minimum = (compute_slopes(best + step) > 0) & (compute_slopes(best - step) < 0)
    return best.where(is_minimum, torch.nan) if is_minimum.sum() >= MIN_DISTINCT else targets


def _fit_inverse(raw: Tensor, transformed: Tensor, *, ascends: bool) -> Function | None:
    """Return the function from `transformed` to `raw`, both [rows, targets]. With `ascends`, it must keep order."""
    fits = [_fit_column(*pair) for pair in zip(raw.T, transformed.T, strict=True)]
    found = [fit for fit in fits if fit is not None and (fit[1] > 0 or not ascends)]
    if len(found) < len(fits):
        return None
    links, scale, shift = torch.tensor(found, dtype=torch.float64).T

    def invert(outputs: Tensor) -> Tensor:
        values: Tensor = (outputs.double().reshape(len(outputs), -1) - shift) / scale
        for number in sorted({link for link, _, _ in found} - {0}):
            values = torch.where(links == number, LINKS[number][1](values), values)
        return values.reshape(outputs.shape)

    return invert


def _fit_column(raw: Tensor, transformed: Tensor) -> tuple[int, float, float] | None:
    """Return the first of `LINKS` for which the transformed targets are a·g(y) + b, with a and b."""
    rounding, known = _get_rounding(transformed), raw.isfinite() & transformed.isfinite()
    raw, transformed = raw[known].double(), transformed[known].double()
    if len(raw.unique()) < MIN_DISTINCT or len(transformed.unique()) < MIN_DISTINCT:
        return None
    for number, (link, _) in enumerate(LINKS):
        linked = link(raw)
        centered = linked - linked.mean()
        scale = centered @ transformed / centered.square().sum()
        shift = transformed.mean() - scale * linked.mean()
        allowed = TOLERANCE * (transformed.max() - transformed.min()) + rounding * (scale * linked).abs().max()
        if ((scale * linked + shift - transformed).abs() <= allowed).all():
            return number, float(scale), float(shift)
    return None
