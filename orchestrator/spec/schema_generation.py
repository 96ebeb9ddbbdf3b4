"""Spec sections generated from registries, so that a component declares its options only in its own signature."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from inspect import Parameter, getdoc, signature
from typing import TYPE_CHECKING, Any, TypeVar, Union, get_args, get_origin

from msgspec import Meta
from pydantic import Field, create_model
from pydantic.fields import FieldInfo

from ripieno.orchestrator.spec.shared_sections import OneOf, Section
from ripieno.trainers.training.training_loop_options import TrainOptions

T = TypeVar("T", bound=OneOf)
LIMITS = ("gt", "ge", "lt", "le")


def add_choices(registered: Mapping[str, Callable[..., object]]) -> Callable[[type[T]], type[T]]:
    """Return a decorator that gives a `OneOf` one field for each registered name, holding that component's options."""

    def decorate(section: type[T]) -> type[T]:
        fields: dict[str, Any] = {
            name: (build_options_section(factory) | None, None) for name, factory in registered.items()
        }
        return create_model(section.__name__, __base__=section, __module__=section.__module__, **fields)

    return decorate


def build_options_section(factory: Callable[..., object]) -> type[Section]:
    """Build a section from the parameters of `factory` that have a `msgspec.Meta`. A section is returned unchanged."""
    if isinstance(factory, type) and issubclass(factory, Section):
        return factory
    fields: dict[str, Any] = dict(_read_fields(signature(factory, eval_str=True).parameters))
    doc = (getdoc(factory) or "").partition("\n")[0]
    return create_model(f"{getattr(factory, '__name__', '')}Options", __base__=Section, __doc__=doc, **fields)


def _read_fields(parameters: Mapping[str, Parameter]) -> Iterator[tuple[str, tuple[Any, FieldInfo]]]:
    for name, parameter in parameters.items():
        optional = get_origin(parameter.annotation) is Union
        annotation = get_args(parameter.annotation)[0] if optional else parameter.annotation
        for metadata in getattr(annotation, "__metadata__", ()):
            if isinstance(metadata, Meta):
                limits = {limit: getattr(metadata, limit) for limit in LIMITS if getattr(metadata, limit) is not None}
                default = ... if parameter.default is Parameter.empty else parameter.default
                default = [] if get_origin(get_args(annotation)[0]) is list else default  # msgspec shows a factory
                field: FieldInfo = Field(default=default, description=metadata.description, **limits)
                kind = get_args(annotation)[0]
                yield name, (kind | None if optional else kind, field)


if TYPE_CHECKING:  # mypy cannot see generated fields, so it is told that the sections derive from the options

    class TrainSection(Section, TrainOptions):  # type: ignore[misc, metaclass]
        """A section with the keys of `TrainOptions`."""

else:
    TrainSection = build_options_section(TrainOptions)
