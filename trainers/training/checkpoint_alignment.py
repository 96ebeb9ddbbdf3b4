"""Alignment of a checkpoint with the task that loads it: tensor names, classes and preprocessing."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from typing import Any, Literal

import msgspec
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from ripieno._shared.warning_kinds import Warn
from ripieno.trainers.determinism import prefer_deterministic_kernels
from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.merging.source_alignment import STALE_BUFFER, rename_tensors
from ripieno.trainers.merging.source_model_interface import InMemory, Source
from ripieno.trainers.model_interface import Difference, ModelInterface, find_differences, find_head, find_order
from ripieno.trainers.tasks.example_model_inputs import record_call
from ripieno.trainers.tasks.huggingface import HuggingFaceTask, silence_transformers
from ripieno.trainers.tensors.safetensors_encoding import Tensors, view_bytes
from ripieno.trainers.training.pretrained_weight_loading import has_custom_start
from ripieno.trainers.training.task_interface import describe_interface, find_split
from ripieno.trainers.training.worker_context import Context
from ripieno.trainers.weights.flat_parameter_layout import Layout
from ripieno.trainers.weights.wrapper_prefixes import match_wrapped_names

ORIGIN = "ripieno.origin"
"""The tensor of a run's input that holds its `Origin`."""


class Origin(msgspec.Struct, frozen=True):
    """A checkpoint's name, its interface as JSON, and its use in a run.

    A "start" is trained further, so it may have other classes and preprocessing, as may a merge's "base". A "source" is
    used as it is. A run that "continues" another also takes its optimizer state, so nothing can be reordered.
    """

    name: str
    interface: str
    use: Literal["start", "base", "source", "continues"]

    def to_tensors(self) -> Tensors:
        """Return the entry to add to the checkpoint's tensors; none if its interface is unknown."""
        encoded = torch.frombuffer(bytearray(msgspec.json.encode(self)), dtype=torch.uint8)
        return {ORIGIN: encoded} if self.interface else {}


def compare_with_task(origin: Origin, arguments: Mapping[str, Any], context: Context) -> list[Difference]:
    """Return the differences that the checkpoint's use allows. Raises DataInvalid for any other."""
    if not origin.interface:
        return []
    own = describe_interface(context, context.outline(arguments).module)
    found = list(find_differences(ModelInterface.from_json(origin.interface), own))
    for difference in found:
        if difference.subject == "classes" and difference.is_reordering:
            is_allowed = origin.use != "continues"
        else:
            is_allowed = origin.use in ("start", "base") and not difference.is_reordering
        if not is_allowed and not (origin.use == "start" and has_custom_start(context.task)):
            raise _refuse(origin, difference, context)
    return found


def align_checkpoint(given: Tensors, arguments: Mapping[str, Any], context: Context, *, converts: bool) -> Tensors:
    """Check a run's input against the task, and return it without its `Origin`. Raises DataInvalid.

    Args:
        converts: Give the state dict the model's tensor names and class order. `Task.start` does that itself.
    """
    state: Tensors = {name: tensor for name, tensor in given.items() if name != ORIGIN}
    if converts:
        with context.randomness():
            source = convert_checkpoint(*context.outline(arguments), InMemory("the checkpoint", state))
        state = {name: source.tensor(name) for name in source.headers}
    if ORIGIN not in given:
        return state
    origin = msgspec.json.decode(view_bytes(given[ORIGIN]), type=Origin)
    for difference in compare_with_task(origin, arguments, context):
        result = "The new model will have the task's"
        if converts and difference.is_reordering:
            if not (ordered := _order_classes(state, find_order(*difference[1:]), arguments, context)):
                raise _refuse(origin, difference, context, "No layer's rows reorder the model's outputs. ")
            state, result = ordered, "The classes are matched by name"
        if origin.use != "base":
            change = difference.describe(origin.name, type(context.task).__name__)
            context.task._warn_once(Warn.AS_WRITTEN.text(f"{change}. {result}."))
    return state


def _refuse(origin: Origin, difference: Difference, context: Context, cause: str = "") -> DataInvalid:
    other = ", or use train.start to fine-tune the model" * (origin.use == "continues")
    problem = difference.describe("the model", type(context.task).__name__)
    return DataInvalid(origin.name, f"{problem}. {cause}Give the task the model's {difference.subject}{other}")


def convert_checkpoint(module: nn.Module, layout: Layout, source: Source) -> Source:
    """Rename tensors that a wrapper or transformers names differently. Return `source` if that gives no whole model."""
    dtypes, first = {name: dtype for name, _, dtype in layout.forms}, dict(layout.names)
    if source.headers.keys() != first.keys() and (names := match_wrapped_names(source.headers, first)):
        source = rename_tensors(source, names)
    fits = all(
        name in first and header.dtype == dtypes.get(first[name], header.dtype)
        for name, header in source.headers.items()
    )
    if fits or not hasattr(type(module), "base_model_prefix"):
        return source
    model: Any = module
    with suppress(Exception), silence_transformers():  # the caller reports the tensors that do not fit
        state = {name: source.tensor(name) for name in source.headers}
        loaded, report = type(model).from_pretrained(
            None, config=deepcopy(model.config), state_dict=state, dtype=model.dtype, output_loading_info=True
        )
        unused = sorted(name for name in report["unexpected_keys"] if not STALE_BUFFER.fullmatch(name))
        if not report["missing_keys"] and not any(re.search(r"\.\d+\.", name) for name in unused):  # further layers
            if unused:
                Warn.AS_WRITTEN.log(
                    "warning: the model does not use %d tensors of %s, such as %s.", len(unused), source.name, unused[0]
                )
            return InMemory(source.name, loaded.state_dict())
    return source


def _order_classes(state: Tensors, order: list[int], arguments: Mapping[str, Any], context: Context) -> Tensors | None:
    """Permute the rows of the head, which is the layer for which that permutes the outputs of a batch."""

    def permute(head: Sequence[str]) -> Tensors:
        return {**state, **{name: state[name][order] for name in head}}

    shapes, split = {name: tensor.shape for name, tensor in state.items()}, find_split(context)
    if isinstance(context.task, HuggingFaceTask) or context.task._compute.shards_weights or split is None:
        return permute(head) if (head := find_head(shapes, len(order))) else None
    model = context.new_model(arguments)
    model.layout.flatten_state(state)  # reports another architecture

    def compute(state: Tensors) -> list[Tensor]:
        model.load(model.layout.flatten_state(state))
        with context.randomness(), torch.no_grad(), prefer_deterministic_kernels():
            call = record_call(
                context.task, model.module, context.batch(split, torch.arange(4) % context.samples(split))
            )
            outputs = tree_leaves(model.module.eval()(*call.args, **call.kwargs))
        return [output for output in outputs if isinstance(output, Tensor) and output.dim()]

    def is_permuted(after: Tensor, before: Tensor) -> bool:
        dims = (dim for dim in range(1, before.dim()) if before.shape[dim] == len(order))
        return any(torch.allclose(after.movedim(d, 0), before.movedim(d, 0)[order], 1e-3, 1e-5) for d in dims)

    with suppress(Exception):  # the task may not call its model directly
        before = compute(state)
        for head in _list_heads([name for name, _ in model.layout.names if shapes.get(name, ())[:1] == (len(order),)]):
            if any(map(is_permuted, compute(permute(head)), before)):
                return permute(head)
    return None


def _list_heads(names: Sequence[str]) -> Iterator[list[str]]:
    """Yield the tensors that may form the head: all of them, the last layers together, then each layer alone."""
    layers = list(dict.fromkeys(name.rpartition(".")[0] for name in names))
    for group in (*(layers[start:] for start in range(len(layers))), *([layer] for layer in layers[:-1])):
        yield [name for name in names if name.rpartition(".")[0] in group]
