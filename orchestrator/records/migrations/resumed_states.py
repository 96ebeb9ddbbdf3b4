"""The migrations that need the run's task, and so happen only at a resume. They follow `migrate_state`.

Two changes of tensors need none. The server's state of format 1 is split by its next aggregation, and a client whose
personal tensors of format 2 lack buffers starts from the global ones.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from math import prod
from typing import TYPE_CHECKING, Any, Protocol

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.engine_interfaces import Values
from ripieno.orchestrator.engine.core.messages import Ref
from ripieno.orchestrator.records.migrations.first_release_states import UNBOUNDED
from ripieno.orchestrator.records.migrations.stored_states import State, find_training
from ripieno.orchestrator.spec import Spec

if TYPE_CHECKING:
    from torch import Tensor

    from ripieno.trainers.models.supernet_weight_slicing import Share

MAX_STORED_ORDER = 1 << 20
"""Above this number of samples, format 3 changed the order of an epoch."""

type Shape = tuple[int, ...]


class NotConvertible(Exception):
    """A snapshot's tensors do not fit today's model. The message says why."""


class TaskFacts(Protocol):
    """The answers that need the run's task."""

    def count_samples(self, split: str) -> int: ...

    def keeps_order(self) -> bool:
        """Return whether the task's own loader takes the training samples in their order."""

    def list_shares(self) -> Sequence[Share]:
        """Return the parameters of the architectures that cover an AutoHAS space, the largest first."""

    def explain_other_head(self, weights: Mapping[str, Tensor]) -> str:
        """Return why weights do not fit a Hugging Face task's model; "" if they do, or for any other task."""


def adapt_state(stored_format: int, spec: Spec, state: State, values: Values, task: TaskFacts) -> State:
    """Return a copy of an earlier release's migrated state that fits today's model and order of samples.

    Converted tensors are added to `values`. Each loss is logged.

    Raises:
        NotConvertible: Some tensors cannot be converted.
        ValueMissing: Some are not stored.
    """
    state = deepcopy(state)
    training = find_training(spec, state)
    if stored_format <= 1 and spec.search and not spec.search.autohas and (samples := state[1][0].get("samples")):
        samples |= {split: task.count_samples(split) for split in ("train", "validation") if not samples.get(split)}
    if stored_format <= 2 and (spec.train or spec.federate):
        weights = state[1].get("versions", state[1]).get("weights", "")
        if weights in values and (problem := task.explain_other_head(values.get(weights))):
            raise NotConvertible(f"its model's head is now built for the classes of the data, so {problem}")
    if stored_format <= 3 and spec.search and spec.search.autohas:
        state = _unpack_shared_weights(spec, state, values, task.list_shares())
        training = find_training(spec, state)
    if training and training.get("phase") in ("gradients", "sending", "aggregate", "export", "judgement"):
        is_large = training["samples"]["train"] > MAX_STORED_ORDER
        if (stored_format <= 2 and is_large) or (stored_format <= 7 and task.keeps_order()):
            _restart_epoch(training["blocks"], spec.train.epochs if spec.train else None)
    return state


def _restart_epoch(blocks: dict[str, Any], epochs: float | None) -> None:
    """Mark the used batches of the current epoch as unused. Those that workers hold stay theirs."""
    held = {block for spans in blocks.get("out", {}).values() for span in spans for block in range(*span)}
    held.update(block for queue in blocks.get("queues", {}).values() for block in queue)
    lowest = min([*held, *(first for first, _ in blocks["left"])])
    epoch = lowest // blocks["per_epoch"]
    first = epoch * blocks["per_epoch"]
    if (repeated := blocks["used"] - first) <= 0 or (epochs is not None and lowest >= epochs * blocks["per_epoch"]):
        return
    starts, ends = [first, *(block + 1 for block in sorted(held))], [*sorted(held), UNBOUNDED]
    blocks |= {"left": [[start, end] for start, end in zip(starts, ends, strict=True) if start < end], "used": first}
    because = "this release orders the samples differently"
    Warn.RECOVERED.emit("epoch_restarted", epoch=epoch + 1, batches=repeated, because=because)


def _unpack_shared_weights(spec: Spec, state: State, values: Values, shares: Sequence[Share]) -> State:
    """Divide each packed weight of AutoHAS into its blocks, such as attention's query, key and value.

    The largest architecture keeps its weights. A supernet stores them packed, so its tensors stay as they are.
    """
    unpacked: dict[str, Shape] = {}
    packed: dict[str, Shape] = {}
    keys: dict[str, set[str]] = {}
    for share in shares:
        key, earlier_key = share.find_key(unpacked), share.key.removesuffix(share.packing.kind).rstrip()
        _cover(unpacked, key, share.shape)
        _cover(packed, earlier_key, share.packing.pack(share.shape))
        keys.setdefault(earlier_key, set()).add(key)
    renamed = {earlier: found for earlier, found in keys.items() if found != {earlier}}
    refs = {text for text in _iter_strings(state) if text.endswith(".shared")}
    if not renamed or not (refs or find_training(spec, state)):
        return state
    for earlier, (key, *others) in renamed.items():
        if others or prod(unpacked[key]) != prod(packed[earlier]):
            raise NotConvertible(f"its architectures now share the weight {earlier.split()[0]} in another way")
    for ref in refs:
        converted = {}
        for name, tensor in values.get(Ref(ref)).items():
            group, separator, earlier = name.rpartition("|")
            if earlier in renamed and tuple(tensor.shape) != packed[earlier]:
                raise NotConvertible(f"its shared weight {earlier.split()[0]} lacks the largest architecture's size")
            (key,) = renamed.get(earlier, {earlier})
            converted[group + separator + key] = tensor.reshape(unpacked[key]) if earlier in renamed else tensor
        values.put(Ref(f"{ref}_blocks"), converted)
    names = ", ".join(earlier.split()[0] for earlier in renamed)
    Warn.RECOVERED.emit("weights_sliced_by_block", names=names, so="smaller architectures may score worse for a while")
    replaced: State = _replace_strings(state, {ref: f"{ref}_blocks" for ref in refs})
    return replaced


def _cover(shapes: dict[str, Shape], key: str, shape: Shape) -> None:
    shapes[key] = tuple(map(max, shapes.get(key, shape), shape))


def _iter_strings(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict | list):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from _iter_strings(inner)


def _replace_strings(value: Any, replacements: Mapping[str, str]) -> Any:
    if isinstance(value, dict):
        return {key: _replace_strings(inner, replacements) for key, inner in value.items()}
    if isinstance(value, list):
        return [_replace_strings(inner, replacements) for inner in value]
    return replacements.get(value, value) if isinstance(value, str) else value
