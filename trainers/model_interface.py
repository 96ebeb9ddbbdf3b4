"""The meaning of a model's inputs and outputs: its classes, columns and preprocessing."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from math import isclose
from typing import Any, NamedTuple

import msgspec

TARGET_TRANSFORM = "transformed test targets"
"""The subject of a `Difference` between two transforms of the targets."""


class Transform(msgspec.Struct, frozen=True, omit_defaults=True):
    """The effect of an `ArrowData` transform on the input columns.

    Attributes:
        steps: Its tensor operations with their fitted constants, for `run_steps`. None if they cannot be recorded.
        probe: Its result for made-up rows, by which transforms without steps are compared.
    """

    steps: list[Any] | None = None
    probe: list[float] = []

    def matches(self, other: Transform) -> bool:
        """Return False if the two are known to differ."""
        if self.steps is not None and other.steps is not None:
            return _are_close(self.steps, other.steps)
        return not (self.probe and other.probe) or _are_close(self.probe, other.probe)

    def __str__(self) -> str:
        if self.steps is None:
            return f"a function that maps test rows to {_format(self.probe)}"
        calls = (f"{name}({_format([*args, *kwargs.items()])[1:-1]})" for _, name, args, kwargs in self.steps[:-1])
        return ", then ".join(calls) or "none"


class ModelInterface(msgspec.Struct, frozen=True, omit_defaults=True):
    """The part of a model's description that comes from its data. An empty field is unknown.

    Attributes:
        task: The name of the task's class.
        kind: "table", "text", "chat", "image", "audio" or "tensors".
        classes: The class names in the order of the outputs.
        columns: The input columns in order. An inner list is concatenated into one tensor.
        forms: The dtype ("image" if encoded) and the shape per row of each entry of `columns`.
        classifies: A table's targets are class indices.
        all_floats: Each of a table's input columns has one float per row.
        fills: The replacements of missing values, by column.
        tokenizer: A hash of the vocabulary, the tokens of a test sentence, and the added tokens by ID.
        processor: The settings of the image processor or audio feature extractor.
        generation: The arguments of `generate`.
        prepared_by: The task's method that prepares inputs in a way that this record does not hold.
        unverified: `Task.data` may have prepared the inputs; the files that it read are unknown.
        outputs: What the model returns, if the task has its own loss or states it; see `find_output_kind`.
        fingerprint: That of a table whose transform has neither steps nor a probe; see `fingerprint_dataset`.
        describes_targets: The next three fields are known, even if empty.
        target_probe: What a table's transform makes of made-up targets, by which two transforms are compared.
        target_inverse: The steps that take outputs or class indices to the targets' own units, if they differ.
        target_problem: Why outputs in other units cannot be converted, with the fix.
    """

    task: str = ""
    kind: str = ""
    classes: list[Any] = []
    columns: list[str | list[str]] = []
    forms: list[tuple[str, list[int]]] = []
    classifies: bool = False
    all_floats: bool = False
    fills: dict[str, Any] = {}
    transform: Transform | None = None
    tokenizer: dict[str, Any] = {}
    max_length: int | None = None
    chat_template: Any = None
    processor: dict[str, Any] = {}
    generation: dict[str, Any] = {}
    prepared_by: str = ""
    unverified: bool = False
    outputs: str = ""
    fingerprint: float | None = None
    describes_targets: bool = False
    target_probe: list[float] = []
    target_inverse: list[Any] = []
    target_problem: str = ""

    def to_json(self) -> str:
        """Return JSON, or "" if nothing is known. Unlike msgspec's, Python's encoder keeps infinite constants."""
        fields = msgspec.to_builtins(self, enc_hook=to_plain)
        return json.dumps(fields, separators=(",", ":")) if fields else ""

    @classmethod
    def from_json(cls, text: str | bytes) -> ModelInterface:
        """Parse the result of `to_json`. Raises ValueError."""
        return msgspec.convert(json.loads(text or "{}"), cls)

    @property
    def input_warning(self) -> str:
        """A sentence for those who call the model without its task, or "" if raw inputs give the reported score."""
        if self.prepared_by:
            return (
                f"The model does not take raw inputs: {self.task}.{self.prepared_by} prepares them in code that cannot "
                "be saved with the model. Callers must prepare their inputs in the same way."
            )
        if self.unverified or not self.kind:
            return (
                f"The model takes inputs as {self.task or 'Task'}.data returns them. Callers must repeat any "
                "preprocessing in that method."
            )
        return ""


class Difference(NamedTuple):
    """A part of two interfaces, with both values."""

    subject: str
    first: Any
    second: Any

    @property
    def is_reordering(self) -> bool:
        """True if the same classes or columns are in another order."""
        return self.subject in ("classes", "input columns") and bool(find_order(self.first, self.second))

    @property
    def renumbers_classes(self) -> bool:
        """True if a class that both have has two different indices."""
        if self.subject != "classes":
            return False
        first, second = ({str(name): index for index, name in enumerate(names)} for names in self[1:])
        return any(second.get(name, index) != index for name, index in first.items())

    def describe(self, first: str, second: str) -> str:
        """Return a clause that gives each value with the name of its owner."""
        values = [str(self.first), str(self.second)]
        start = max(0, count_common(*values) - 150)
        one, other = ("…" * bool(start) + v[start : start + 300] + "…" * (len(v) > start + 300) for v in values)
        return f"{first} has the {self.subject} {one}, but {second} has {other}"


def find_differences(first: ModelInterface, second: ModelInterface) -> Iterator[Difference]:
    """Compare the parts that both interfaces know."""
    if first.classes and second.classes and flatten_names(first.classes) != flatten_names(second.classes):
        yield Difference("classes", first.classes, second.classes)
    if first.columns and second.columns and first.columns != second.columns:
        columns = Difference("input columns", first.columns, second.columns)
        if first.kind == second.kind == "table" or columns.is_reordering:  # a text column may have any name
            yield columns
    if first.transform and second.transform and not first.transform.matches(second.transform):
        yield Difference("transform", first.transform, second.transform)
    if first.target_probe and second.target_probe and not _are_close(first.target_probe, second.target_probe):
        yield Difference(TARGET_TRANSFORM, _format(first.target_probe), _format(second.target_probe))
    if first.chat_template and second.chat_template and first.chat_template != second.chat_template:
        yield Difference("chat template", repr(first.chat_template), repr(second.chat_template))
    for subject, field in (("fill values", "fills"), ("tokenizer", "tokenizer"), ("processor", "processor")):
        ours, theirs = getattr(first, field), getattr(second, field)
        if keys := [key for key in ours if key in theirs and not _are_close(ours[key], theirs[key])]:
            yield Difference(subject, {key: ours[key] for key in keys}, {key: theirs[key] for key in keys})


def find_order(given: Sequence[Any], wanted: Sequence[Any]) -> list[int]:
    """Return the position in `given` of each name in `wanted`. Empty unless only their order differs."""
    given, wanted = flatten_names(given), flatten_names(wanted)
    positions = {name: index for index, name in enumerate(given)}
    is_permutation = given != wanted and len(positions) == len(given) and sorted(given) == sorted(wanted)
    return [positions[name] for name in wanted] if is_permutation else []


def find_head(shapes: Mapping[str, Sequence[int]], classes: int) -> list[str]:
    """Return the tensors of the only layer that has one row per class, with those of its adapters; else nothing."""
    layers: dict[str, list[str]] = {}
    for name, shape in shapes.items():
        if tuple(shape[:1]) == (classes,) and not re.search(r"embed|lora_A|layer_weights", name):
            layer = re.split(r"\.(?:base_layer|lora_\w+)\b", name.rpartition(".")[0])[0]
            layers.setdefault(re.sub(r"\.(original_module|modules_to_save\.\w+)", "", layer), []).append(name)
    has_single_logit = classes == 2 and any(tuple(shape) == (1, 2) for shape in shapes.values())
    return next(iter(layers.values())) if len(layers) == 1 and not has_single_logit else []


def flatten_names(entries: Iterable[Any]) -> list[str]:
    """Return classes or columns as one list of strings."""
    return [str(name) for entry in entries for name in (entry if isinstance(entry, list | tuple) else [entry])]


def list_label_names(id2label: Any) -> list[str]:
    """Return the classes in a transformers `id2label`, unless they are its placeholders."""
    names = [name for _, name in sorted((int(index), name) for index, name in (id2label or {}).items())]
    return [] if names == [f"LABEL_{index}" for index in range(len(names))] else names


def select_processor_settings(settings: dict[str, Any]) -> dict[str, Any]:
    """Return a processor's settings without its class names, which depend on the installed packages."""
    return {key: value for key, value in settings.items() if value is not None and not key.endswith(("type", "class"))}


def count_common(first: str, second: str) -> int:
    """Return the length of the common prefix of two strings."""
    return sum(takewhile(bool, map(str.__eq__, first, second)))


def to_plain(value: Any) -> Any:
    """Return a class name or a fill value as a JSON scalar."""
    value = value.tolist() if hasattr(value, "tolist") else value
    return value if type(value) in (str, int, float, bool) else str(value)


def _are_close(first: Any, second: Any) -> bool:
    """Compare JSON values. Statistics that two machines fitted may differ by rounding."""
    if isinstance(first, dict) and isinstance(second, dict):
        return first.keys() == second.keys() and all(_are_close(first[key], second[key]) for key in first)
    if isinstance(first, list) and isinstance(second, list):
        return len(first) == len(second) and all(map(_are_close, first, second))
    if isinstance(first, float) and isinstance(second, float):
        return repr(first) == repr(second) or isclose(first, second, rel_tol=1e-5, abs_tol=1e-7)
    return bool(first == second)


def _format(value: Any) -> str:
    if isinstance(value, dict):
        ((kind, content),) = value.items()
        return f"x{content}" if kind == "value" else _format(content[0] if kind == "tensor" else content or kind)
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_format, value))}]"
    return f"{value:.6g}" if isinstance(value, float) else str(value)
