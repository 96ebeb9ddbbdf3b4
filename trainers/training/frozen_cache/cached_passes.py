"""Training and evaluation passes that take the output of their frozen blocks from the store.

A stored value depends on its key alone. So no bit of a result depends on which worker stored what, or on whether the
store is full, and a resume or a replay with an empty store is exact.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from functools import cache, partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import _disable_current_modes

from ripieno.trainers.determinism import machine
from ripieno.trainers.errors import ModelUnsupported
from ripieno.trainers.mixed_precision import autocast
from ripieno.trainers.model_execution_options import Precision
from ripieno.trainers.models.frozen_parameters import list_self_modifying
from ripieno.trainers.models.supernet_module import Supernet
from ripieno.trainers.rng_seeding import restore_rngs, save_rngs
from ripieno.trainers.tasks.dataset_splits import Split
from ripieno.trainers.tasks.losses import start_loss
from ripieno.trainers.tensors.checksums import sum_bits
from ripieno.trainers.tensors.device_transfer import Scalar
from ripieno.trainers.training.batch_division import is_out_of_memory
from ripieno.trainers.training.frozen_cache.admission import Admitted, SizedCompute, admit
from ripieno.trainers.training.frozen_cache.audit import BATCH_DEPENDENT, Audit, Differs, Inconclusive, require_close
from ripieno.trainers.training.frozen_cache.block_calls import Trace, list_held
from ripieno.trainers.training.frozen_cache.operator_traces import Unshared, hash_tensor
from ripieno.trainers.training.frozen_cache.output_store import OutputStore
from ripieno.trainers.training.frozen_cache.saved_state import SavedState

if TYPE_CHECKING:
    from ripieno.trainers.training.worker_context import Context

MIN_FROZEN_PARAMETERS = 1 << 17
"""By default, a model with fewer is not even tested."""

AUDIT_EVERY = 100
AUDIT_SLACK = 10.0
"""An audit ends a run, so it allows more rounding than the tests before it."""

MAX_TRACES = 256
START_ANEW = "Start a new run with cache_frozen: false"


class FrozenCache:
    """A process's decisions on its models' frozen blocks, and its store."""

    def __init__(self) -> None:
        self.store = OutputStore()
        self.traces: dict[Hashable, Trace] = {}  # the latest for each shape of inputs, of any model
        self._decisions: WeakKeyDictionary[nn.Module, dict[Hashable, Reuse | str]] = WeakKeyDictionary()
        self._digests: WeakKeyDictionary[torch.UntypedStorage, dict[Hashable, bytes]] = WeakKeyDictionary()

    def wrap_loss(
        self, context: Context, model: nn.Module, split: Split, precision: Precision
    ) -> Callable[[Any, Tensor], Any] | None:
        """Return `start_loss` for a batch and its indices, without the frozen blocks. None if there is no such pass."""
        self._require_trusted()
        reuse = self.decide_training(context, model, split, precision)
        if isinstance(reuse, str):
            return None
        rows = reuse.admitted.rows
        costs = context.sample_costs() if rows and rows.padded and rows.mask is None else None

        def run(batch: Any, indices: Tensor) -> Any:
            compute = partial(_start_loss, context, model, precision, len(indices))
            own = None if costs is None else costs[indices]
            return reuse.run(Audit(context, model, reuse.admitted.blocks, compute, batch, own), len(indices))

        return run

    def wrap_evaluation(
        self, context: Context, model: nn.Module, split: Split, method: str, compute: SizedCompute
    ) -> SizedCompute:
        """Return `compute`, which calls this method of the task, without the frozen blocks if they pass the tests."""
        self._require_trusted()
        reuse = "" if split is Split.TEST else self.decide(context, model, split, method, compute, by_row=False)
        if isinstance(reuse, str):
            return compute
        blocks = reuse.admitted.blocks
        return lambda size, batch: reuse.run(Audit(context, model, blocks, partial(compute, size), batch, None), size)

    def _require_trusted(self) -> None:
        """Fail all work after a failed audit. A retry or another trial would otherwise let the run succeed."""
        if self.store.is_discredited():
            raise ModelUnsupported(f"an audit found a wrong result from the cache of its frozen blocks. {START_ANEW}")

    @staticmethod
    def may_apply(context: Context, model: nn.Module) -> bool:
        """Return whether the model's blocks are worth the tests."""
        options = context.task._compute.frozen_cache
        if options is None or context.ranks or isinstance(model, Supernet):
            return False
        if context.device.type != "cpu" and not options.is_forced:
            return False  # finding a sample's outputs waits for the GPU twice, and moves them across the bus
        frozen = sum(parameter.numel() for parameter in model.parameters() if not parameter.requires_grad)
        return frozen >= (1 if options.is_forced else MIN_FROZEN_PARAMETERS)

    def decide_training(self, context: Context, model: nn.Module, split: Split, precision: Precision) -> Reuse | str:
        if context.task._compute.compile:
            return "the loss is compiled"
        compute = partial(_start_loss, context, model, precision)
        return self.decide(context, model, split, precision, compute, by_row=True)

    def decide(
        self, context: Context, model: nn.Module, split: Split, purpose: str, compute: SizedCompute, *, by_row: bool
    ) -> Reuse | str:
        """Return the reuse of a model's blocks, or why there is none. "" means that there is nothing to consider.

        Args:
            purpose: Tells the functions `compute` of one model apart.
        """
        if context.task._compute.frozen_cache is None:
            return ""
        decisions, key = self._decisions.setdefault(model, {}), (split, purpose, model.training)
        if key not in decisions:
            if not self.may_apply(context, model):
                return decisions.setdefault(key, "")
            try:
                decisions[key] = Reuse(admit(context, model, split, compute, by_row=by_row), model)
            except Inconclusive as error:
                return str(error)
            except Unshared as error:
                decisions[key] = str(error)
            except Exception as error:  # from the user's code; a plain pass raises it again if it is a real fault
                decisions[key] = f"a test on a few samples raised {type(error).__name__}: {error}"
        return decisions[key]

    def hash_weight(self, tensor: Tensor, *, may_change: bool) -> bytes:
        """Return a hash of a buffer or a frozen parameter. A parameter is hashed again only after a change.

        Args:
            may_change: The parameter may have been written through `.data`, which leaves no mark.
        """
        if not isinstance(tensor, nn.Parameter):
            return hash_tensor(tensor)
        checksum = int(sum_bits([tensor])) if may_change else 0
        key = tensor.storage_offset(), tensor.shape, tensor.stride(), tensor.dtype, tensor._version, checksum
        if key not in (digests := self._digests.setdefault(tensor.untyped_storage(), {})):
            digests[key] = hash_tensor(tensor)
        return digests[key]


class Reuse:
    """The passes of one model with admitted blocks. It does not hold the model, which must be free to go."""

    def __init__(self, admitted: Admitted, model: nn.Module) -> None:
        self.admitted, self._changing = admitted, list_self_modifying(model)
        self._traces: dict[Hashable, tuple[bytes, tuple[str, ...]]] = {}  # those that this model is known to follow
        self._outlines: dict[Hashable, int] = {}
        self._passes = 0
        self._audited_size = admitted.samples
        self._is_refused = False

    def run(self, audit: Audit, samples: int) -> Any:
        """Return the result of the audit's pass. One that leaves the tested path is undone, and repeated plainly."""
        context, model, compute, batch = audit.context, audit.model, audit.compute, audit.batch
        self._passes += 1
        is_due = samples > self._audited_size or not self._passes % AUDIT_EVERY
        if self._is_refused or (self.admitted.rows and is_due and not self._passes_audit(audit, samples)):
            return compute(batch)
        generators, saved = save_rngs(context.device), SavedState(context.task, model)
        with (
            _suppress_deviation(),
            audit.blocks.intercept(
                model, lambda inputs: audit.blocks.run_with(model, inputs, self._fetch(audit, inputs))
            ),
        ):
            return compute(deepcopy(batch))
        restore_rngs(generators, context.device)
        saved.restore()
        return compute(batch)

    def _passes_audit(self, audit: Audit, samples: int) -> bool:
        """Compare the stored outputs, and the result, with a plain pass's.

        Raises:
            ModelUnsupported: They differ, and such batches have been trained on.
        """
        rows = self.admitted.rows
        assert rows is not None

        def compare(inputs: list[Tensor], plain: list[Tensor]) -> None:
            stored = self._fetch(audit, inputs)
            for row, length in enumerate(rows.find_lengths(inputs, audit.costs)):
                pair = (rows.select_outputs(outputs, row, length) for outputs in (stored, plain))
                require_close(next(pair), next(pair), AUDIT_SLACK * audit.tolerance, BATCH_DEPENDENT)

        with _suppress_deviation():
            try:
                audit.run_plainly(compare)
                audit.require_same_result(rows, AUDIT_SLACK * audit.tolerance)
            except Differs as error:
                self._is_refused, why = True, str(error)
            else:
                self._audited_size = max(self._audited_size, samples)
                return True
        if self._is_refused and samples <= self._audited_size:
            audit.context.frozen_cache.store.discredit()
            raise ModelUnsupported(
                f"its frozen blocks ({audit.blocks}) passed the tests for their cache, but an audit now shows that "
                f"{why}. {START_ANEW}"
            )
        return False

    @_disable_current_modes()  # another watch of the pass could change the rounding
    def _fetch(self, audit: Audit, inputs: list[Tensor]) -> list[Tensor]:
        """Return the blocks' outputs for a batch. Raises Unshared."""
        context, rows = audit.context, self.admitted.rows
        held = list_held(audit.model)
        assert context.task._compute.frozen_cache is not None
        context.frozen_cache.store.open(context.task._compute.frozen_cache.budget_bytes)
        audit.blocks.require_trace(audit.model, held, self.admitted.example, self.admitted.trace)
        settings = machine(context.device), torch.backends.cuda.matmul.fp32_precision, context.task._compute.tf32

        @cache
        def hash_weights(names: tuple[str, ...]) -> bytes:
            hash_weight = context.frozen_cache.hash_weight
            digests = [hash_weight(held[name], may_change=name in self._changing) for name in names]
            return sha256(b"".join([repr(settings).encode(), *digests])).digest()

        if rows is None:
            return self._fetch_each(audit, [inputs], 1, held, hash_weights)[0][0]
        lengths = rows.find_lengths(inputs, audit.costs)
        alone = [rows.select_row(inputs, row, length) for row, length in enumerate(lengths)]
        is_full = audit.blocks.mask is None or rows.padded or bool(inputs[audit.blocks.mask].all())
        size = rows.group if is_full and tuple(each.shape for each in alone[0]) == rows.group_shapes else 1
        outputs = self._fetch_each(audit, alone, size, held, hash_weights)
        if len({outline for _, outline in outputs}) > 1:
            raise Unshared("their code branches on the length, which padding changes")
        return rows.join_rows(inputs, [own for own, _ in outputs], lengths)

    def _fetch_each(
        self,
        audit: Audit,
        entries: Sequence[list[Tensor]],
        size: int,
        held: Mapping[str, Tensor],
        hash_weights: Callable[[tuple[str, ...]], bytes],
    ) -> list[tuple[list[Tensor], int]]:
        """Return each entry's outputs and `Trace.hash_outline`. Missing ones are computed in groups of this size."""
        shared, rows = audit.context.frozen_cache, self.admitted.rows
        outputs: dict[int, tuple[list[Tensor], int]] = {}
        missing: list[int] = []

        def make_key(number: int, digest: bytes, names: tuple[str, ...]) -> bytes:
            return sha256(b"".join([digest, hash_weights(names), *map(hash_tensor, entries[number])])).digest()

        def stack(numbers: Sequence[int]) -> list[Tensor]:
            return rows.stack_rows([entries[number] for number in numbers], size) if rows else entries[0]

        for number, inputs in enumerate(entries):
            if (shapes := (size, _list_shapes(inputs))) not in self._traces and (trace := shared.traces.get(shapes)):
                with suppress(Unshared):  # it is another model's
                    audit.blocks.require_trace(audit.model, held, stack([number]), trace)
                    self._follow(shapes, trace)
            stored = shared.store.read(make_key(number, *self._traces[shapes])) if shapes in self._traces else None
            if stored is None:
                missing.append(number)
            else:
                outputs[number] = [tensor.to(audit.context.device) for tensor in stored], self._outlines[shapes]
            if missing and (len(missing) == size or number == len(entries) - 1):
                computed, trace = self._compute(audit, stack(missing), shapes)
                for place, own in enumerate(missing):
                    tensors = computed if size == 1 else [each[place : place + 1].clone() for each in computed]
                    shared.store.write(make_key(own, trace.digest, trace.held), tensors)
                    outputs[own] = tensors, self._outlines[shapes]
                missing.clear()
        return [outputs[number] for number in range(len(entries))]

    def _compute(self, audit: Audit, inputs: list[Tensor], shapes: Hashable) -> tuple[list[Tensor], Trace]:
        """Run the blocks. Following a known trace is cheaper than recording one."""
        traces = audit.context.frozen_cache.traces
        if (trace := traces.get(shapes)) and self._traces.get(shapes) == (trace.digest, trace.held):
            with suppress(Unshared):  # a mask with holes takes another path
                return audit.blocks.repeat(audit.model, inputs, trace), trace
        outputs, traces[shapes] = audit.blocks.record(audit.model, inputs)
        self._follow(shapes, trace := traces[shapes])
        if len(traces) > MAX_TRACES:
            del traces[next(iter(traces))]
        return outputs, trace

    def _follow(self, shapes: Hashable, trace: Trace) -> None:
        if self._traces.get(shapes) != (trace.digest, trace.held):
            self._traces[shapes], self._outlines[shapes] = (trace.digest, trace.held), trace.hash_outline()


def _list_shapes(inputs: list[Tensor]) -> Hashable:
    return tuple((each.shape, each.dtype) for each in inputs)


def _start_loss(context: Context, model: nn.Module, precision: Precision, size: int, batch: Any) -> tuple[Any, Scalar]:
    with autocast(precision, context.device):
        return start_loss(context.task, model, batch, size)


@contextmanager
def _suppress_deviation() -> Iterator[None]:
    """End a pass that cannot use the store, such as with a sample too short for a kernel. A real fault comes again."""
    try:
        yield
    except Unshared:
        pass
    except Exception as error:
        if is_out_of_memory(error):
            raise
