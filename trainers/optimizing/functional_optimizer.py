"""A torch optimizer as a pure function from (weights, state, gradient) to (weights, state)."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence, Set
from functools import partial
from itertools import accumulate, pairwise
from math import ceil, inf, prod
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor, nn, optim

from ripieno.trainers.errors import OptimizerInvalid
from ripieno.trainers.optimizing.elementwise_optimizers import ELEMENTWISE
from ripieno.trainers.optimizing.optimizer_construction import (
    GROUPS,
    HOST_STATE,
    NAME,
    export_optimizer_state,
    is_custom,
    load_optimizer_state,
    make_optimizer,
    parse_state_name,
    require_known_parameters,
    resolve_group_options,
    set_options,
    step_once,
)
from ripieno.trainers.optimizing.optimizer_state_serialization import STATE, STRUCTURE
from ripieno.trainers.tensors.deterministic_sums import CHUNK, DEVICE_CHUNK, sum_squares
from ripieno.trainers.tensors.device_transfer import Scalar, copy_to_device
from ripieno.trainers.tensors.safetensors_encoding import Tensors
from ripieno.trainers.tensors.thread_pools import count_useful_threads, run_concurrently
from ripieno.trainers.weights.flat_parameter_layout import Layout

EXACT_DTYPES = frozenset((torch.float32, torch.float64))
"""Dtypes whose results do not depend on an element's position. Half precision rounds a row's tail differently."""

CACHE_ELEMENTS = 1 << 18
"""Elements that an elementwise optimizer steps at a time on the CPU, so that its passes stay in the cache."""

DEVICE_ELEMENTS = 1 << 26
DEVICE_PORTIONS = 16
"""The least size and the most portions on an accelerator. They bound the optimizer's temporaries, but each takes the
host 0.1 ms."""

KERNEL_OPTIONS = frozenset(("foreach", "fused"))
"""Options that select other torch kernels, for which parameters are not flattened."""


class Span(NamedTuple):
    """A range of the flat buffer that the optimizer sees as one parameter."""

    start: int
    shape: tuple[int, ...]

    @property
    def size(self) -> int:
        return prod(self.shape)


class Portion(NamedTuple):
    """The elements `first:last` of the span with this `number`, which may be the `whole` span."""

    number: int
    span: Span
    first: int
    last: int
    whole: bool

    def slice_flat(self, flat: Tensor) -> Tensor:
        values = flat[self.span.start + self.first : self.span.start + self.last]
        return values.view(self.span.shape) if self.whole else values

    def slice_state(self, tensor: Tensor) -> Tensor:
        """Return this portion of a state tensor; a scalar such as `step` is returned whole."""
        return tensor if self.whole or not tensor.dim() else tensor[self.first : self.last]


Share: TypeAlias = Mapping[Portion, nn.Parameter]
"""The parameters of one optimizer instance."""


class Stepper:
    """An optimizer over a flat parameter layout, whose state is passed in and returned as tensors.

    State tensors are named "state.<number>.<key>", by the parameter's index in the layout. For ELEMENTWISE optimizers,
    adjacent parameters with the same step history are fused under the first one's number, so the cost does not depend
    on the number of parameters. Built-in optimizers are divided among the cores; a custom one sees all parameters.

    Raises:
        OptimizerInvalid: See `check_optimizer`; or the class rejects these parameters.

    Exact: Bit-identical to the torch optimizer over the same parameters. A parameter without a gradient keeps its value
        and state.
    """

    def __init__(self, layout: Layout, settings: Mapping[str, Any], *, on_cpu: bool = True) -> None:
        if not layout.pieces:
            raise OptimizerInvalid(
                settings["name"], "the model has no parameter that requires a gradient; unfreeze at least one"
            )
        self.has_had_state = False  # set by the caller
        self._layout, self._settings, self._on_cpu = layout, settings, on_cpu
        self._shares: list[tuple[optim.Optimizer, Share]] = []
        self._bound: tuple[Tensors, object] | None = None  # the state that the optimizers still have views of
        self._own = resolve_group_options(settings, [piece.name for piece in layout.pieces])
        self._group_boundaries = {
            number for number in range(1, len(self._own)) if self._own[number] != self._own[number - 1]
        }
        self._starts = list(accumulate((piece.size for piece in layout.pieces), initial=0))
        self._joined, self._custom = is_elementwise(layout, settings), is_custom(settings)
        self._divide(
            _fuse_spans(self._starts, {}, frozenset(), self._group_boundaries)
            if self._joined
            else self._make_parameter_spans()
        )
        defaults = self._shares[0][0].defaults
        self._first = {} if self._custom else self._collect_state(None)  # a custom constructor may read the weights
        self._options = {"lr": defaults.get("lr", 0.0)} if self._custom else dict(defaults)

    @property
    def options(self) -> Mapping[str, Any]:
        """The optimizer's base options, including defaults. For a custom class, only the learning rate."""
        return self._options

    def make_initial_state(self) -> Tensors:
        """Return the state before the first step. It is empty for optimizers that initialize lazily."""
        return {name: tensor.clone() for name, tensor in self._first.items()}

    def step(
        self,
        flat: Tensor,
        gradient: Tensor,
        state: Tensors,
        clip_norm: float | None = None,
        options: Mapping[str, Any] | None = None,
        out: Tensors | None = None,
        unused: frozenset[int] = frozenset(),
        *,
        in_place: bool = False,
    ) -> Tensors:
        """Take one step in place on `flat` and return the new state.

        Args:
            flat: Parameters [P]; overwritten.
            gradient: Gradient [P]; overwritten if it is clipped.
            state: The previous step's state, or `make_initial_state()`; not modified.
            clip_norm: Maximum global gradient norm, as in `clip_grad_norm_`.
            options: Optimizer options for this step only, such as lr or momentum.
            out: Output buffers shaped like `state`, used if the optimizer updates in place.
            unused: Numbers of the parameters without a gradient.
            in_place: `out` shares the state's memory. On an accelerator, the optimizer then keeps that state until
                `unbind`, since handing it over again would take the host longer than a small model's step.

        Raises:
            WeightsMismatch: The state belongs to another model or optimizer.

        Cost: The optimizer's own passes and one copy of the state; plus 10 µs per parameter tensor unless ELEMENTWISE.
        """
        if self._custom:
            return self._step_custom(flat, gradient, state, clip_norm, options or {}, unused)
        now = {**self._options, **(options or {})}
        needs = unused, bool(now.get("momentum"))  # a change of either may create state, which a bound step would hide
        is_bound = in_place and self._is_bound_to(state, needs)
        if not is_bound:
            self.unbind()
            state = self._prepare_state(state, unused)
        if out is not None and out.keys() != state.keys():
            out = None
        parameters = {portion: parameter for _, share in self._shares for portion, parameter in share.items()}
        for portion, parameter in parameters.items():
            if not _is_view_at(parameter, flat, portion.span.start + portion.first):  # a replica's weights stay bound
                parameter.data = portion.slice_flat(flat)
            parameter.grad = None if portion.number in unused else portion.slice_flat(gradient)
        if clip_norm is not None:
            nn.utils.clip_grads_with_norm_(parameters.values(), clip_norm, self._norm(gradient, unused))
        created: dict[str, Tensor] = {}
        try:
            if is_bound:
                for optimizer, _ in self._shares:
                    set_options(optimizer, now)
                    step_once(optimizer)
                return state
            cores = min(count_useful_threads(len(flat)), len(self._shares)) if flat.is_cpu else 1
            shares = (self._shares[core::cores] for core in range(cores))
            run_concurrently([partial(_step, share, state, now, out, created) for share in shares])
            new_state = self._collect_state({**created, **(out or {})})
            if out is None or not _are_same_tensors(new_state, out):
                return new_state
            if in_place and not flat.is_cpu:
                self._bound = dict(out), needs
            return out
        finally:
            if self._bound is None:
                self.unbind()
            for parameter in parameters.values():
                parameter.grad = None

    def unbind(self) -> None:
        """Let go of the latest state, so that its memory can be freed."""
        self._bound = None
        for optimizer, _ in self._shares:
            optimizer.state.clear()

    def _is_bound_to(self, state: Tensors, needs: object) -> bool:
        return self._bound is not None and self._bound[1] == needs and _are_same_tensors(self._bound[0], state)

    def _step_custom(
        self,
        flat: Tensor,
        gradient: Tensor,
        state: Tensors,
        clip_norm: float | None,
        options: Mapping[str, Any],
        unused: frozenset[int],
    ) -> Tensors:
        """Step a custom optimizer, which may modify or keep its copy of `gradient` and rebind a parameter's data."""
        ((optimizer, share),) = self._shares
        parameters = {portion.number: parameter for portion, parameter in share.items()}
        for portion, parameter in share.items():
            parameter.data = portion.slice_flat(flat)
        if STRUCTURE not in state:  # the first step, or the state of a release that stored only tensors
            optimizer = make_optimizer(self._settings, list(parameters.values()), [self._own[n] for n in parameters])
            self._shares = [(optimizer, share)]
        load_optimizer_state(optimizer, parameters, state)
        set_options(optimizer, options)
        copied = gradient.clone()
        for portion, parameter in share.items():
            parameter.grad = None if portion.number in unused else portion.slice_flat(copied)
        if clip_norm is not None:
            nn.utils.clip_grads_with_norm_(parameters.values(), clip_norm, self._norm(copied, unused))
            gradient.copy_(copied)
        step_once(optimizer)
        for portion, parameter in share.items():
            parameter.grad = None
            if parameter.data_ptr() != (view := portion.slice_flat(flat)).data_ptr():
                view.copy_(parameter.detach())
        return export_optimizer_state(optimizer, parameters, to_cpu=False)

    def effective_learning_rate(self, gradient: Tensor, memory: Tensors, start: int = 0) -> Scalar:
        """Return the steady-state step size per unit of a constant gradient.

        For SGD it is lr·(1 - dampening)/(1 - momentum). For Adam-like optimizers (with "exp_avg_sq") it is lr/(√v̂ + ε)
        per coordinate; the first moment is an average and has no effect in the steady state. Coordinates are averaged,
        weighted by the squared gradient.

        Args:
            gradient: The latest step's ḡ [P], or its slice from `start` on.
            memory: The state that this step returned.

        Cost: 3 ms per million parameters, unless all have the same rate.
        """
        groups = {
            id(p): group for optimizer, _ in self._shares for group in optimizer.param_groups for p in group["params"]
        }
        options = {portion.number: groups[id(p)] for _, share in self._shares for portion, p in share.items()}
        plain = {number: _compute_steady_state_lr(group) for number, group in options.items()}
        adaptive = {
            number
            for number, group in options.items()
            if isinstance(group.get("betas"), tuple)
            and isinstance(group.get("eps"), float)
            and len(group["betas"]) > 1
            and getattr(memory.get(f"{STATE}{number}.exp_avg_sq"), "shape", None) == self._spans[number].shape
        }
        if not adaptive and len({*plain.values()}) == 1:
            return next(iter(plain.values()))
        pushed: Scalar = 0.0
        total: Scalar = 0.0
        for number, span in self._spans.items():
            first, last = max(span.start, start), min(span.start + span.size, start + len(gradient))
            if first >= last:
                continue
            values = gradient[first - start : last - start]
            if number not in adaptive:
                squared = sum_squares([values])
                total, pushed = total + squared, pushed + plain[number] * squared
                continue
            lr, (_, beta, *_), eps = (options[number][name] for name in ("lr", "betas", "eps"))
            steps = memory.get(f"{STATE}{number}.step", options[number].get("step") or inf)
            steps = steps.double() if isinstance(steps, Tensor) and not steps.is_cpu else float(steps)
            second = memory[f"{STATE}{number}.exp_avg_sq"].reshape(-1)[first - span.start : last - span.start]
            chunk = CHUNK if values.is_cpu else DEVICE_CHUNK
            for part, mean in zip(torch.split(values, chunk), torch.split(second, chunk), strict=True):
                root = (mean / (1 - beta**steps)).sqrt_().add_(eps)
                wide = part.to(torch.promote_types(part.dtype, torch.float32))
                total = total + torch.dot(wide, wide).double()
                pushed = pushed + lr * torch.dot(wide / root, wide).double()
        default = next(iter(plain.values()))
        if isinstance(total, Tensor):
            return torch.where(total > 0, pushed / total, default)
        return pushed / total if total > 0 else default

    def _norm(self, gradient: Tensor, unused: frozenset[int]) -> Tensor:
        """Return the gradient norm as `clip_grad_norm_` computes it, from per-parameter norms."""
        views = enumerate(zip(self._layout.pieces, self._layout.views(gradient), strict=True))
        return nn.utils.get_total_norm(
            [piece.restride(view) for number, (piece, view) in views if number not in unused]
        )

    def _make_parameter_spans(self) -> dict[int, Span]:
        """Return one span per parameter."""
        return {number: Span(self._starts[number], piece.shape) for number, piece in enumerate(self._layout.pieces)}

    def _divide(self, spans: Mapping[int, Span]) -> None:
        """Create the optimizers for these spans: about one per CACHE_ELEMENTS, and equally many for each core."""
        size, dtype = self._layout.size, self._layout.dtype
        flat = torch.zeros(size, dtype=dtype) if self._custom else torch.empty(size, dtype=dtype)  # only for the shapes
        parts = size // (CACHE_ELEMENTS if self._on_cpu else DEVICE_ELEMENTS) if self._joined else 1
        if self._on_cpu and not self._custom:
            threads = count_useful_threads(size)
            parts = ceil(max(parts, 1) / threads) * threads
        else:
            parts = min(max(parts, 1), DEVICE_PORTIONS)
        self._spans = spans
        self._shares = [
            (
                make_optimizer(self._settings, list(share.values()), [self._own[portion.number] for portion in share]),
                share,
            )
            for share in _make_shards(spans, flat, parts, divisible=self._joined)
        ]

    def _prepare_state(self, state: Tensors, unused: frozenset[int]) -> Tensors:
        """Split the spans and the state as this step requires. Raises WeightsMismatch."""
        require_known_parameters(state, len(self._layout.pieces))
        spans = _fuse_spans(self._starts, state, unused, self._group_boundaries) if self._joined else self._spans
        if spans != self._spans:
            self._divide(spans)
        return _split_state(self._starts, spans, state) if self._joined else state

    def _collect_state(self, out: Tensors | None) -> dict[str, Tensor]:
        """Collect the optimizers' state, returning the tensors of `out` where they were updated in place."""
        parts: dict[str, list[Tensor]] = {}
        for optimizer, share in self._shares:
            parameters = {portion.number: parameter for portion, parameter in share.items()}
            for name, part in export_optimizer_state(optimizer, parameters, to_cpu=False).items():
                parts.setdefault(name, []).append(part)
        return {name: _join_portions(values, out.get(name) if out else None) for name, values in parts.items()}


def _are_same_tensors(first: Tensors, other: Tensors) -> bool:
    return first.keys() == other.keys() and all(first[name] is other[name] for name in first)


def _is_view_at(parameter: Tensor, flat: Tensor, start: int) -> bool:
    return parameter.data_ptr() == flat.data_ptr() + start * flat.element_size() and parameter.device == flat.device


def _compute_steady_state_lr(options: Mapping[str, Any]) -> float:
    """Return the steady-state step size of SGD with momentum."""
    lr, momentum, dampening = (
        float(value) if isinstance(value := options.get(name), int | float | Tensor) else 0.0
        for name in ("lr", "momentum", "dampening")
    )
    return lr * (1 - dampening) / (1 - momentum) if momentum < 1 else lr


def is_elementwise(layout: Layout, settings: Mapping[str, Any]) -> bool:
    """Return whether an element's update is bit-identical however the parameters are flattened or split."""
    known = settings["name"].lower() in ELEMENTWISE and layout.dtype in EXACT_DTYPES
    ungrouped = not any(NAME in group for group in settings.get(GROUPS, ()))
    return known and ungrouped and not any(settings.get(option) for option in KERNEL_OPTIONS)


def view_parameter_state(layout: Layout, settings: Mapping[str, Any], state: Tensors, number: int) -> Tensors:
    """Return views of one parameter's part of a `Stepper`'s state, by torch's keys. Scalars may be shared."""
    owners: dict[int, dict[str, Tensor]] = {}
    for name, tensor in state.items():
        if not name.startswith(STRUCTURE):
            owner, key = parse_state_name(name)
            owners.setdefault(owner, {})[key] = tensor
    if not is_elementwise(layout, settings):
        return owners.get(number, {})
    first, piece = max((owner for owner in owners if owner <= number), default=number), layout.pieces[number]
    start, fused = sum(earlier.size for earlier in layout.pieces[first:number]), owners.get(first, {})
    if any(tensor.dim() and start >= len(tensor) for tensor in fused.values()):
        return {}
    return {key: t[start : start + piece.size].view(piece.shape) if t.dim() else t for key, t in fused.items()}


def _fuse_spans(
    starts: Sequence[int], state: Tensors, unused: frozenset[int], boundaries: Set[int] = frozenset()
) -> dict[int, Span]:
    """Return the runs of parameters that can be fused, by the first one's number.

    The parameters of a run all have a gradient or all lack one, and share one state tensor or have none.

    Args:
        starts: Offset of each parameter in the flat tensor, followed by the total size.
        boundaries: Parameter numbers at which the group options change.
    """
    cuts = {0, len(starts) - 1, *boundaries}
    cuts.update(cut for number in unused for cut in (number, number + 1) if len({cut - 1, cut} & unused) == 1)
    for number, length in _get_state_lengths(state).items():
        cuts.update((number, bisect_left(starts, starts[number] + length)))
    ordered = sorted(cuts)
    return {first: Span(starts[first], (starts[end] - starts[first],)) for first, end in pairwise(ordered)}


def _get_state_lengths(state: Tensors) -> dict[int, int]:
    """Return the element count of the state tensors, by parameter number."""
    owners = ((parse_state_name(name)[0], tensor) for name, tensor in state.items() if tensor.dim())
    return {number: tensor.numel() for number, tensor in owners}


def _split_state(starts: Sequence[int], spans: Mapping[int, Span], state: Tensors) -> Tensors:
    """Split the state along spans that equal or subdivide its own."""
    lengths = _get_state_lengths(state)
    if all(spans[number].size == length for number, length in lengths.items()):
        return state
    divided: dict[str, Tensor] = {}
    for name, tensor in state.items():
        number, key = parse_state_name(name)
        for first, span in spans.items():
            begin = span.start - starts[number]
            if 0 <= begin < lengths[number]:
                divided[f"{STATE}{first}.{key}"] = tensor[begin : begin + span.size] if tensor.dim() else tensor
    return divided


def _make_shards(spans: Mapping[int, Span], flat: Tensor, parts: int, divisible: bool) -> Sequence[Share]:
    """Divide the spans into `parts` shards. Spans are cut only if `divisible`."""
    size = sum(span.size for span in spans.values())
    shares: list[dict[Portion, nn.Parameter]] = [{} for _ in range(parts)]
    passed = 0
    for number, span in spans.items():
        if divisible:
            bounds = [size * part // parts - passed for part in range(parts + 1)]
            cuts = [(max(0, low), min(span.size, high)) for low, high in pairwise(bounds)]
        else:
            shard = min(parts - 1, passed * parts // size)
            cuts = [(0, span.size if part == shard else 0) for part in range(parts)]
        for share, (first, last) in zip(shares, cuts, strict=True):
            if first < last:
                portion = Portion(number, span, first, last, whole=last - first == span.size)
                share[portion] = nn.Parameter(portion.slice_flat(flat))
        passed += span.size
    return [share for share in shares if share]


def _step(
    shares: Sequence[tuple[optim.Optimizer, Share]],
    state: Tensors,
    options: Mapping[str, Any],
    out: Tensors | None,
    created: dict[str, Tensor],
) -> None:
    """Step these shares. State that they create goes into one tensor per span in `created`, portion by portion."""
    by_span: dict[int, list[tuple[str, str]]] = {}
    for name in state:
        number, key = parse_state_name(name)
        by_span.setdefault(number, []).append((name, key))
    for optimizer, share in shares:
        on_device = optimizer.defaults.get("fused") or optimizer.defaults.get("capturable")
        for portion, parameter in share.items():
            for name, key in by_span.get(portion.number, ()):
                part = portion.slice_state(state[name])
                if part.device != parameter.device and (on_device or key not in HOST_STATE):
                    optimizer.state[parameter][key] = copy_to_device(part, parameter.device)
                elif out is None or (portion.first and not part.dim()):  # a step count: each portion needs its own
                    optimizer.state[parameter][key] = part.clone()
                elif out[name] is state[name]:
                    optimizer.state[parameter][key] = part
                else:
                    optimizer.state[parameter][key] = portion.slice_state(out[name]).copy_(part)
        set_options(optimizer, options)
        step_once(optimizer)
        for portion, parameter in share.items():
            own_state = {} if portion.whole or portion.number in by_span else optimizer.state.get(parameter, {})
            for key, part in own_state.items():
                if part is not None and part.dim():
                    if (name := f"{STATE}{portion.number}.{key}") not in created:
                        created.setdefault(name, part.new_empty(portion.span.size))  # another thread may be first
                    own_state[key] = portion.slice_state(created[name]).copy_(part)


def _join_portions(parts: Sequence[Tensor], out: Tensor | None) -> Tensor:
    """Concatenate the portions of a state tensor, or return `out` if they are views of it."""
    if out is not None and (parts[0] is out or parts[0].data_ptr() == out.data_ptr()):
        return out
    return parts[0] if len(parts) == 1 or not parts[0].dim() else torch.cat(list(parts))
