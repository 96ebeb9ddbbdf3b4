"""Spec sections for data loading, compilation, profiling and the built-in hooks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ripieno.orchestrator.spec.schema_generation import build_options_section
from ripieno.orchestrator.spec.shared_sections import Section
from ripieno.trainers.model_execution_options import (
    CompileOptions,
    LoaderOptions,
    ProfileOptions,
    SparseOptions,
    WatchOptions,
)


def read_switch(value: object) -> object:
    """Read `true` as a section with its defaults, and `false` as no section."""
    return {} if value is True else None if value is False else value


if TYPE_CHECKING:  # mypy cannot see generated fields

    class Loader(Section, LoaderOptions):  # type: ignore[misc, metaclass]
        """A section with the keys of `LoaderOptions`."""

    class Compile(Section):
        """A section with the keys of `CompileOptions`."""

    class Profile(Section):
        """A section with the keys of `ProfileOptions`."""

    class Sparse(Section, SparseOptions):  # type: ignore[misc, metaclass]
        """A section with the keys of `SparseOptions`."""

    class Watch(Section):
        """A section with the keys of `WatchOptions`."""

else:
    Sparse, Watch = map(build_options_section, (SparseOptions, WatchOptions))
    Loader, Compile, Profile = map(build_options_section, (LoaderOptions, CompileOptions, ProfileOptions))
