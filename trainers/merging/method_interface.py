"""The merge method interface: a function of one tensor's versions, whose signature defines its options."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from math import isfinite
from typing import Annotated, Any, Literal, TypeAlias, Union, get_args, get_origin

import msgspec
from torch import Tensor

from ripieno.trainers.errors import suggest_name
from ripieno.trainers.merging.errors import MethodNeeds, OptionInvalid
from ripieno.trainers.merging.per_tensor_options import ALONG, EACH, MATCH, iter_source_counts

Function: TypeAlias = Callable[..., Tensor]
"""A function f(base, sources, *, options) of float32 or float64 tensors of one shape, which it must not modify.

`base` is None for a method without a base. The result has the same shape, and the same or a wider dtype. The function
must be deterministic. It is not called for tensors that are identical in all models; those are copied.
"""

EXPECTED = re.compile(r"Expected `(\w+)`?( [<>]=? [-+.\w]+)?")
"""Pattern of msgspec's validation messages."""

WORDS: Mapping[str, str] = {
    "float": "a number",
    "int": "an integer",
    "bool": "true or false",
    "str": "a string",
    "array": "a list",
}

CHUNKED = 1 << 20
"""Maximum number of elements in a chunk."""

Options: TypeAlias = Mapping[str, Any]
"""A method's option values, by name."""
NONE: Options = {}

Strength: TypeAlias = Annotated[float, msgspec.Meta(ge=-100, le=100)]
"""The scaling coefficient α of a merged task vector."""

BySource: TypeAlias = tuple[float, ...]
"""Marker for options that accept one value per source: `Strength | BySource`."""


@dataclass(frozen=True, slots=True)
class Option:
    """The declaration of one option of a method.

    Attributes:
        annotation: The type, with its range as msgspec.Meta.
        default: The default value; never None.
        by_source: Each source may have its own value.
    """

    annotation: Any
    default: Any
    by_source: bool = False


@dataclass(frozen=True, slots=True)
class Recipe:
    """A way of combining several models into one, with its options.

    Attributes:
        name: The name used in specs.
        source: The publication.
        needs_base: The recipe works on task vectors θᵢ - θ₀ rather than on weights.
        fewest: Minimum number of sources.
        most: Maximum number of sources, or None for no limit.
        schema: The options, by name.
        learns: The recipe uses training data. It runs as the worker operation of the same name, on unmodified weights.
        any_start: The sources may have different initializations.
        chronological: The sources are checkpoints in training order.
    """

    name: str
    source: str
    needs_base: bool
    fewest: int
    most: int | None
    schema: Mapping[str, Option]
    learns: bool = field(default=False, kw_only=True)
    any_start: bool = field(default=False, kw_only=True)
    chronological: bool = field(default=False, kw_only=True)

    def options(self, given: Mapping[str, object]) -> Options:
        """Validate options and fill in the defaults.

        Args:
            given: Option values by name.

        Returns:
            A value for every option.

        Raises:
            OptionInvalid: An option is unknown, has the wrong type or is out of range.
        """
        for name in given:
            if name not in self.schema:
                raise OptionInvalid(self.name, name, f"unknown option{suggest_name(name, self.schema)}")
        return {
            name: self._check_option(name, option, given[name]) if name in given else option.default
            for name, option in self.schema.items()
        }

    def require_sources(self, sources: int, *, with_base: bool, options: Options = NONE) -> None:
        """Check the number of sources and the presence of a base.

        Args:
            sources: Number of sources.
            with_base: A base is available.
            options: Options as given, which may have one value per source.

        Raises:
            MethodNeeds: The method cannot merge these sources.
        """
        if self.needs_base and not with_base:
            raise MethodNeeds(
                self.name, sources, "a base model: set `base` to the model that the sources were fine-tuned from"
            )
        if sources < self.fewest or (self.most is not None and sources > self.most):
            count = f"exactly {self.fewest}" if self.fewest == self.most else f"at least {self.fewest}"
            raise MethodNeeds(self.name, sources, f"{count} source{'' if self.fewest == 1 else 's'}")
        for name, value in options.items():
            if mismatch := next((count for count in iter_source_counts(value) if count != sources), None):
                raise MethodNeeds(self.name, sources, f"{mismatch} sources, one for each value of {name}")

    def _check_option(self, name: str, option: Option, given: object) -> object:
        try:
            value: object = msgspec.convert(given, option.annotation)
        except msgspec.ValidationError as error:
            raise OptionInvalid(
                self.name, name, f"{given!r} is not {_describe_expected(option.annotation, error)}"
            ) from error
        if isinstance(value, float) and not isfinite(value):
            raise OptionInvalid(self.name, name, f"{given!r} is not a finite number")
        return value


def _describe_expected(annotation: Any, error: msgspec.ValidationError) -> str:
    """Describe the expected value, such as "a number <= 1"."""
    if words := get_args(annotation) if get_origin(annotation) is Literal else ():
        return f"one of {', '.join(map(str, words))}"
    found = EXPECTED.match(str(error))
    kind, limit = found.groups() if found else ("", "")
    return f"{WORDS.get(kind, kind)}{limit or ''}".removesuffix(".0")


@dataclass(frozen=True, slots=True)
class MergeMethod(Recipe):
    """A method that merges each tensor independently.

    Attributes:
        name: The name used in specs.
        source: The publication.
        needs_base: The method works on task vectors θᵢ - θ₀ rather than on weights.
        fewest: Minimum number of sources.
        most: Maximum number of sources, or None for no limit.
        schema: The options, by name.
        learns: The method uses training data; always False here.
        any_start: The sources may have different initializations.
        chronological: The sources are checkpoints in training order.
        function: Merges one tensor.
        scratch: Peak memory besides the inputs, in float32 tensors of the merged size, including the result.
        whole: For a method that works in chunks, how many of the scratch tensors are full-sized; the rest have at most
            2²⁰ elements. Such a method receives tensors in their stored dtype, and its full-sized tensors count in that
            dtype.
        scales: The result can differ from identical inputs, so those are merged rather than copied.
    """

    function: Function
    scratch: int
    whole: int | None = None
    scales: bool = field(default=False, kw_only=True)

    def __call__(self, base: Tensor | None, sources: Sequence[Tensor], options: Options) -> Tensor:
        """Merge one tensor.

        Args:
            base: The base model's tensor, or None.
            sources: The sources' tensors.
            options: Validated options, with any per-layer values resolved for this tensor.

        Returns:
            The merged tensor.
        """
        return self.function(base if self.needs_base else None, sources, **options)

    def _check_option(self, name: str, option: Option, given: object) -> object:
        own = given if isinstance(given, Mapping) else {}
        if isinstance(by_name := own.get(MATCH), Mapping) and by_name:
            checked = {str(pattern): self._check_option(name, option, value) for pattern, value in by_name.items()}
            return {MATCH: {"*": option.default, **checked}}
        for key, fewest in ((ALONG, 2),) * isinstance(option.default, float) + ((EACH, 1),) * option.by_source:
            if isinstance(values := own.get(key), list) and len(values) >= fewest:
                return {key: [Recipe._check_option(self, name, option, value) for value in values]}
        return Recipe._check_option(self, name, option, given)


def derive_schema(function: Callable[..., object]) -> Mapping[str, Option]:
    """Derive options from a function's keyword-only parameters, which must all have defaults."""
    parameters = inspect.signature(function, eval_str=True).parameters.values()
    named = (parameter for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY)
    return {parameter.name: _parse_option(parameter.annotation, parameter.default) for parameter in named}


def _parse_option(annotation: Any, default: Any) -> Option:
    common, *others = get_args(annotation) if get_origin(annotation) is Union else (annotation,)
    return Option(common if others == [BySource] else annotation, default, others == [BySource])


def merge_method(
    name: str,
    *,
    source: str,
    needs_base: bool = False,
    fewest: int = 1,
    most: int | None = None,
    scratch: int = 4,
    whole: int | None = None,
    chronological: bool = False,
) -> Callable[[Function], MergeMethod]:
    """Declare a function as a merge method.

    The function is f(base, sources, *, options). Its keyword-only parameters become the method's options and must have
    defaults.

    Args:
        name: The name used in specs.
        source: The publication.
        needs_base: The method works on task vectors and needs a base model.
        fewest: Minimum number of sources.
        most: Maximum number of sources, or None for no limit.
        scratch: See `MergeMethod`.
        whole: See `MergeMethod`.
        chronological: See `MergeMethod`.

    Returns:
        A decorator that returns a `MergeMethod`.
    """

    def register(function: Function) -> MergeMethod:
        schema = derive_schema(function)
        return MergeMethod(
            name, source, needs_base, fewest, most, schema, function, scratch, whole, chronological=chronological
        )

    return register
