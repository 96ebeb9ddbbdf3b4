"""The interface of a compression method: a function of the model, whose signature defines its options."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias, get_args

from ripieno.trainers.errors import TrainersError
from ripieno.trainers.merging.method_interface import Option, Options, Recipe, derive_schema

Phase: TypeAlias = Literal["edit", "factorize", "prune", "quantize", "refine", "encode"]
"""When a method runs among others, in the order listed."""
PHASES: tuple[Phase, ...] = get_args(Phase)
"""The order in which combined methods run. Within a phase they run in the order of their names."""

ShapeCheck: TypeAlias = Callable[[tuple[int, ...], Options], str]
"""A function of a matrix's shape and a method's options that returns why they do not fit, or ""."""


class CompressionInvalid(TrainersError):
    """A compression method is unknown, or does not fit a layer or the other methods."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return self.problem


@dataclass(frozen=True, slots=True)
class CompressionMethod:
    """A function decorated with `@compression_method`, whose arguments are stored as attributes."""

    name: str
    source: str
    phase: Phase
    function: Callable[..., None]
    schema: Mapping[str, Option]
    check_shape: ShapeCheck | None
    requires: str

    def options(self, given: Mapping[str, Any]) -> Options:
        """Validate options and fill in the defaults. Raises OptionInvalid."""
        return Recipe(self.name, self.source, needs_base=False, fewest=1, most=1, schema=self.schema).options(given)

    def require_fit(self, name: str, shape: tuple[int, ...], options: Options) -> None:
        """Raise CompressionInvalid if the method cannot compress an array of this shape in the parameter `name`."""
        if self.check_shape is not None and (problem := self.check_shape(shape, options)):
            raise CompressionInvalid(
                f"the method {self.name} cannot compress {name} of shape {list(shape)}: {problem}. Change the option, "
                f"or add {name} to compress.skip"
            )


def compression_method(
    name: str, *, source: str, phase: Phase, check_shape: ShapeCheck | None = None, requires: str = ""
) -> Callable[[Callable[..., None]], CompressionMethod]:
    """Declare a function as a method of the `compress` verb.

    The function is f(model, *, options), and replaces entries of `model.tensors`; see `CompressibleModel`. Its
    keyword-only parameters become the method's options and must have defaults. The global RNGs are seeded.

    Args:
        name: The name used in specs.
        source: The publication.
        phase: When the method runs among others: edit, factorize, prune, quantize, refine or encode. A candidate may
            have one method that factorizes and one that quantizes, which `refine` requires.
        check_shape: A function of a matrix's shape and the options that returns why they do not fit, or "".
        requires: A package that must be installed.

    Returns:
        A decorator that returns a `CompressionMethod`.

    Raises:
        ValueError: `phase` is unknown.
    """
    if phase not in PHASES:
        raise ValueError(f"the phase of {name} is {phase!r}; use one of {', '.join(PHASES)}")

    def register(function: Callable[..., None]) -> CompressionMethod:
        return CompressionMethod(name, source, phase, function, derive_schema(function), check_shape, requires)

    return register
