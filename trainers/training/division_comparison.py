"""The comparison of a batch with its parts, which decides whether batches may be divided. It has no side effects."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from copy import deepcopy
from math import inf, isclose, isfinite
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor, nn

from ripieno.trainers.determinism import prefer_deterministic_kernels
from ripieno.trainers.models.recurrent_layers import allow_eval_gradients, is_recurrent
from ripieno.trainers.rng_seeding import fork_rngs
from ripieno.trainers.training.batch_division import is_out_of_memory
from ripieno.trainers.training.mean_denominators import DenominatorWatch, MeanId, name_operator

KEPT_ELEMENTS = 2048  # of each gradient
MAX_COPIED_ELEMENTS = 1 << 24
DROP_RATES = ("dropout", "layerdrop", "drop_prob", "pdrop", "neftune_noise_alpha")
LOSS = "loss"
CLASS_WEIGHTS = "the loss has class weights, and divides by their sum over the batch"
RANDOM = "the loss draws random numbers for a whole batch, as mixup does, so it could not be checked"
PAIRS = "the samples of a batch are compared with each other, as with in-batch negatives"
LOSS_TOLERANCES = {False: 2e-5, True: 5e-3}  # by `is_coarse`
GRADIENT_TOLERANCE = 0.1
"""Even in 32 bits, a batch's shape changes the gradient of some pretrained models, such as Pythia, by a few percent."""

WEIGHT_TOLERANCE = 1e-4
_TABLES = frozenset({dict, OrderedDict})
_SCALARS = frozenset({bool, int, float, str, type(None)})

Means: TypeAlias = Mapping[str, tuple[Tensor | float, Tensor | float]]
"""A batch's losses or metrics by name, each with the weight that its task gives the batch."""


class Outcome(NamedTuple):
    """A batch's loss or metric.

    Attributes:
        gradient: A sample of its gradient's elements; none if the gradient is not available.
        weight: The weight that the task gives the batch.
        denominators: Those of all means in the pass.
    """

    loss: float
    gradient: Tensor
    weight: float
    denominators: Mapping[MeanId, float]

    def get_weight(self, mean: MeanId | None) -> float:
        """Return a mean's denominator, or for None the task's weight."""
        return self.weight if mean is None else self.denominators.get(mean, 0.0)


class DivisionOutcomes(NamedTuple):
    """The outcomes of a batch and of its parts.

    Attributes:
        is_coarse: Some of the arithmetic has fewer than 32 bits.
        is_random: The same batch gives different outcomes.
        has_class_weights: A few samples would not show their effect if they had one class.
        has_pairs: A tensor has an element for each pair of samples.
        means: The means on which the whole's outcome depends, among those whose denominators add up over the parts.
    """

    whole: Outcome
    parts: Sequence[Outcome]
    is_coarse: bool
    is_random: bool
    has_class_weights: bool
    has_pairs: bool
    means: Sequence[MeanId]

    @property
    def obstacle(self) -> str:
        """Why no weights that are fixed before the passes can be trusted, whatever these few samples show."""
        return RANDOM if self.is_random else CLASS_WEIGHTS if self.has_class_weights else ""

    def measure_error(self, weights: Sequence[float]) -> float:
        """Return the distance of the parts' weighted sum from the whole, over the distance that rounding explains."""
        pairs = [(weight, part) for weight, part in zip(weights, self.parts, strict=True) if weight]
        scale = max(abs(self.whole.loss), sum(abs(weight * part.loss) for weight, part in pairs))
        loss = sum(weight * part.loss for weight, part in pairs)
        error = abs(loss - self.whole.loss) / (scale or 1.0) / LOSS_TOLERANCES[self.is_coarse]
        if norm := float(self.whole.gradient.norm()):
            terms = (weight * part.gradient for weight, part in pairs if len(part.gradient))
            error = max(error, float(sum(terms, -self.whole.gradient).norm()) / norm / GRADIENT_TOLERANCE)
        return error if isfinite(error) and isfinite(norm) and not self.is_random else inf

    def fits(self, mean: MeanId | None) -> bool:
        """Return whether the whole is the mean of the parts, weighted as in `Outcome.get_weight`."""
        if not all(_adds_up(self.whole, self.parts, weight, self.is_coarse) for weight in (None, mean)):
            return False
        total = sum(weights := [part.get_weight(mean) for part in self.parts])
        return self.measure_error([weight / total for weight in weights]) <= 1 if total else not self.whole.loss

    @property
    def is_conclusive(self) -> bool:
        """False if any weights would fit, because all losses are equal and there is no gradient."""
        return bool(self.whole.gradient.any()) or self.measure_error([1.0] + [0.0] * (len(self.parts) - 1)) > 1


def _adds_up(whole: Outcome, parts: Sequence[Outcome], mean: MeanId | None, is_coarse: bool) -> bool:
    total = sum(part.get_weight(mean) for part in parts)
    return isclose(whole.get_weight(mean), total, rel_tol=max(WEIGHT_TOLERANCE, LOSS_TOLERANCES[is_coarse]))


def find_weights(comparisons: Sequence[DivisionOutcomes], exceptions: int = 0) -> list[MeanId | None]:
    """Return the weights by which the parts of all batches give their wholes, as arguments of `Outcome.get_weight`.

    Args:
        exceptions: The number of batches that need not fit.
    """
    means = dict.fromkeys(mean for outcomes in comparisons for mean in outcomes.means)
    return [mean for mean in (*means, None) if sum(not outcomes.fits(mean) for outcomes in comparisons) <= exceptions]


def run_divisions(
    model: nn.Module, compute_loss: Callable[[Any], Tensor], batches: Sequence[Any], **options: Any
) -> DivisionOutcomes:
    """Call `compare_means` for a loss whose weights the caller knows."""
    return compare_means(model, lambda batch: {LOSS: (compute_loss(batch).mean(), 0.0)}, batches, **options)[LOSS]


def compare_means(
    model: nn.Module,
    compute: Callable[[Any], Means],
    batches: Sequence[Any],
    *,
    sizes: Sequence[int] = (),
    has_gradients: bool = True,
    owners: Sequence[object] = (),
    fixes_noise: bool = True,
) -> dict[str, DivisionOutcomes]:
    """Compute the means of a batch and of its parts, in the model's current mode but without dropout.

    Args:
        batches: The whole, and then the parts.
        sizes: Their numbers of samples. Without them, the outcomes lack `has_pairs` and `means`.
        has_gradients: False for a sharded model, whose backward pass would reduce and keep the gradients.
        owners: Objects besides the model whose attributes `compute` may change, such as counters.
        fixes_noise: Replace torch's independent random numbers by constants.
    """
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad and has_gradients]
    is_coarse = any(parameter.element_size() < 4 for parameter in model.parameters())

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def note_precision(module: nn.Module, inputs: object, output: object) -> None:
        nonlocal is_coarse
        if isinstance(output, Tensor) and output.is_floating_point():
            is_coarse |= output.element_size() < 4
        if is_recurrent(module):  # cuDNN's recurrent kernels use TF32 by default
            is_coarse |= any(not parameter.is_cpu for parameter in module.parameters())

    def run(batch: Any, differentiated: Sequence[Tensor] = (), disturbed: int | None = None) -> _Pass:
        nonlocal is_coarse
        batch = deepcopy(batch)
        with (
            torch.set_grad_enabled(bool(parameters)),  # a loss may take gradients itself
            restore_attributes([*model.modules(), *owners]),
            _ComparisonWatch(disturbed, fixes_noise=fixes_noise) as watch,
        ):
            means = compute(batch)
            denominators = {mean: _read(value) for mean, value in watch.list_denominators().items() if sizes}
            squares = watch.list_squares()
            outcomes = {
                name: Outcome(_read(value), _sample_gradient(value, differentiated), _read(weight), denominators)
                for name, (value, weight) in means.items()
            }
        is_coarse |= watch.has_tf32
        return _Pass(outcomes, denominators, squares, watch.has_class_weights)

    with ExitStack() as stack:
        stack.enter_context(_fork_rngs(model))
        stack.enter_context(restore_attributes(list(model.modules())))
        stack.enter_context(torch.compiler.set_stance("force_eager"))
        stack.enter_context(prefer_deterministic_kernels())
        for module in model.modules():
            _remove_dropout(module)
            if not isinstance(module, torch.jit.ScriptModule):
                stack.enter_context(module.register_forward_hook(note_precision))
        stack.enter_context(allow_eval_gradients(model) if parameters else nullcontext())
        first = run(batches[0])
        whole, *parts = (run(batch, parameters) for batch in batches)
        disturbed = {
            mean: run(batches[0], disturbed=position)
            for position, mean in enumerate(first.denominators)
            if _adds_up(whole.get(""), [part.get("") for part in parts], mean, is_coarse)
        }

    def differs(other: _Pass, name: str) -> bool:
        value = first.get(name).loss
        return isfinite(value) and not isclose(value, other.get(name).loss, rel_tol=LOSS_TOLERANCES[is_coarse])

    has_pairs = bool(sizes) and any(
        size == sizes[0] and all((later, own) in part.squares for part, own in zip(parts, sizes[1:], strict=True))
        for later, size in whole.squares
    )
    return {
        name: DivisionOutcomes(
            whole.get(name),
            [part.get(name) for part in parts],
            is_coarse,
            is_random=differs(whole, name),
            has_class_weights=first.has_class_weights,
            has_pairs=has_pairs,
            means=[mean for mean, other in disturbed.items() if other.get(name).loss != first.get(name).loss],
        )
        for name in dict.fromkeys(name for one in (whole, *parts) for name in one.outcomes)
    }


def try_pass(model: nn.Module, compute: Callable[[], Means], *, has_gradients: bool, owners: Sequence[object]) -> None:
    """Run a pass with its dropout and compilation, to see whether it fits. The arguments are as for `compare_means`."""
    parameters = [parameter for parameter in model.parameters() if parameter.requires_grad and has_gradients]
    with _fork_rngs(model), restore_attributes([*model.modules(), *owners]):
        with torch.set_grad_enabled(bool(parameters)):
            means = compute()
        for value, _ in means.values():
            _sample_gradient(value, parameters)


class _Pass(NamedTuple):
    outcomes: Mapping[str, Outcome]
    denominators: Mapping[MeanId, float]
    squares: set[tuple[int, int]]
    has_class_weights: bool

    def get(self, name: str) -> Outcome:
        """Return an outcome. One that the batch lacks has no weight."""
        return self.outcomes.get(name, Outcome(0.0, torch.zeros(0), 0.0, self.denominators))


class _ComparisonWatch(DenominatorWatch):
    """Also records the square matrices of a pass and its use of TF32, and gives all samples the same noise."""

    def __init__(self, disturbed: int | None, *, fixes_noise: bool) -> None:
        super().__init__(disturbed)
        self.has_tf32 = False
        self._fixes_noise = fixes_noise
        self._sides: list[int] = []  # of each operator's output; 0 unless that is square

    def __torch_dispatch__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        output = super().__torch_dispatch__(func, types, args, kwargs)
        is_matrix = isinstance(output, Tensor) and not output.is_nested and output.dim() == 2
        self._sides.append(output.shape[0] if is_matrix and output.shape[0] == output.shape[1] else 0)
        if isinstance(output, Tensor) and not output.is_cpu:
            self.has_tf32 |= _may_use_tf32(name_operator(func))
        if self._fixes_noise:
            _fix_noise(name_operator(func), args, output)
        return output

    def list_squares(self) -> set[tuple[int, int]]:
        """Return for each square matrix the number of operators after it, and its side."""
        return {(later, side) for later, side in enumerate(reversed(self._sides)) if side}


def _fix_noise(operator: str, args: Sequence[Any], output: Any) -> None:
    """Overwrite independent random numbers. A permutation stays random, since it pairs the samples of a batch."""
    numbers = [argument for argument in args if isinstance(argument, int | float)]
    if operator in ("rand", "rand_like", "randn", "randn_like", "normal", "exponential"):
        output.fill_(0.5)
    elif operator == "uniform":
        output.fill_(sum(numbers) / 2 if len(numbers) == 2 else 0.5)
    elif operator in ("randint", "randint_like"):
        output.fill_(sum(numbers) // 2)
    elif operator == "bernoulli":
        output.fill_(1)
    elif operator == "native_dropout":
        output[0].copy_(args[0] / (1 - args[1]))
        output[1].fill_(True)


def _read(value: Tensor | float) -> float:
    return float(value.detach() if isinstance(value, Tensor) else value)


def _may_use_tf32(operator: str) -> bool:
    """All convolutions, also transposed and functional ones, use TF32 by default. Matrix products do on request."""
    return "convolution" in operator or torch.backends.cuda.matmul.fp32_precision == "tf32"


def _sample_gradient(loss: Tensor | float, parameters: Sequence[Tensor]) -> Tensor:
    samples = [torch.zeros(0)]
    if parameters and isinstance(loss, Tensor):
        try:
            for gradient in torch.autograd.grad(loss, parameters, materialize_grads=True):
                stride = (gradient.numel() // KEPT_ELEMENTS) | 1
                samples.append(gradient.to_dense().flatten()[::stride].to("cpu", torch.float32, copy=True))
        except RuntimeError as error:  # reentrant checkpointing does not work with `grad`
            if is_out_of_memory(error):
                raise
    return torch.cat(samples)


def _remove_dropout(module: nn.Module) -> None:
    if "dropout" in type(module).__name__.lower():
        module.training = False
    if isinstance(module, nn.Dropout):  # an attention layer passes this rate to its kernel
        module.p = 0.0
    for name, value in list(vars(module).items()):
        if isinstance(value, float) and any(word in name for word in DROP_RATES):
            setattr(module, name, 0.0)


def _fork_rngs(model: nn.Module) -> AbstractContextManager[None]:
    return fork_rngs(*{parameter.device for parameter in model.parameters() if not parameter.is_cpu})


@contextmanager
def restore_attributes(owners: Sequence[object]) -> Iterator[None]:
    """Undo changes to the objects' attributes, to the lists and dicts in them, and to their buffers."""
    with ExitStack() as undo:
        empty: list[dict[Any, Any]] = []  # a module has a dozen for its hooks, so a callback for each would be slow
        undo.callback(_clear_tables, empty)
        for owner in owners:
            _keep_content(vars(owner), undo, empty, depth=4)
        yield


def _clear_tables(tables: Sequence[dict[Any, Any]]) -> None:
    for table in tables:
        table.clear()


def _keep_content(value: Any, undo: ExitStack, empty: list[dict[Any, Any]], depth: int) -> None:
    if type(value) is Tensor and value.is_leaf and not value.requires_grad:
        is_writable = value.layout == torch.strided and value.is_contiguous() and not value.is_inference()
        if is_writable and value.numel() <= MAX_COPIED_ELEMENTS:
            undo.callback(value.data.copy_, value.to("cpu", copy=True))
    elif isinstance(value, torch.Generator):
        undo.callback(value.set_state, value.get_state())
    elif isinstance(value, deque):
        undo.callback(value.extend, list(value))
        undo.callback(value.clear)
    elif isinstance(value, list) and depth:
        undo.callback(value.__setitem__, slice(None), list(value))
    elif isinstance(value, dict) and type(value).__module__ in ("builtins", "collections") and depth:
        has_parameters = False
        for item in value.values():
            if type(item) in _TABLES and not item and depth > 1:
                empty.append(item)
            elif type(item) in _SCALARS:
                continue
            elif isinstance(item, nn.Parameter):
                has_parameters = True
            else:
                _keep_content(item, undo, empty, depth - 1)
        if not has_parameters:  # sharding swaps a module's parameters, which is its own business
            undo.callback(_replace_items, value, dict(value))


def _replace_items(target: dict[Any, Any], items: dict[Any, Any]) -> None:
    for key in target.keys() - items.keys():
        del target[key]
    for key, item in items.items():
        target[key] = item  # noqa: PERF403 (a Counter's `update` would add)
