"""The plan of a merge: its method, sources, output tensors and memory needs."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from heapq import nlargest
from math import prod
from pathlib import Path

import torch

from ripieno.trainers.merging.method_interface import CHUNKED, MergeMethod, Options
from ripieno.trainers.merging.source_model_interface import Header, Source

WORKING_BYTES = 4
"""Minimum bytes per element during computation."""


@dataclass(frozen=True, slots=True)
class Plan:
    """A merge that is ready to run.

    The result has the tensors of the first source. Tensors that all models share are merged; the rest, such as a
    task-specific head, are copied from the first source.

    Attributes:
        method: The merge method.
        options: All its options, as returned by `MergeMethod.options`.
        sources: The models to merge.
        base: The base model, or None for a method without one.
        threads: Number of tensors merged concurrently.
        own: Options for individual tensors, by tensor name.
        dtype: The dtype of floating-point output tensors; by default that of the sources.
        write_configs: Writes configuration and tokenizer files into a folder and returns their names. By default they
            are copied from the first model that has them.
    """

    method: MergeMethod
    options: Options
    sources: tuple[Source, ...]
    base: Source | None = None
    threads: int = 1
    own: Mapping[str, Options] = field(default_factory=dict)
    dtype: torch.dtype | None = field(default=None, kw_only=True)
    write_configs: Callable[[Path], Sequence[str]] | None = field(default=None, kw_only=True)

    def options_of(self, tensor: str) -> Options:
        """Look up the options for one tensor.

        Args:
            tensor: The tensor's name.

        Returns:
            Its entry in `own`, or else `options`.
        """
        return self.own.get(tensor, self.options)

    @property
    def models(self) -> tuple[Source, ...]:
        """The base, if there is one, and the sources."""
        return self.sources if self.base is None else (self.base, *self.sources)

    @property
    def result(self) -> Mapping[str, Header]:
        """Shapes and dtypes of the output tensors."""
        headers = self.sources[0].headers
        return headers if self.dtype is None else {name: header.cast(self.dtype) for name, header in headers.items()}

    @property
    def result_bytes(self) -> int:
        """Total size of the output tensors."""
        return sum(header.like().nbytes for header in self.result.values())

    @property
    def peak_bytes(self) -> int:
        """An upper bound on the memory that the merge needs.

        It covers the `threads` largest tensors being merged and one more being written. The memory-mapped inputs are
        included, although they are only page cache.
        """
        written = max((header.like().nbytes for header in self.result.values()), default=0)
        return written + sum(nlargest(self.threads, map(self._estimate_bytes, self.sources[0].headers.values())))

    def _estimate_bytes(self, header: Header) -> int:
        """Return the memory for one tensor: its inputs, their converted copies, the result and scratch space."""
        count, method = prod(header.shape), self.method
        stored = count * header.dtype.itemsize
        working = count * max(header.dtype.itemsize, WORKING_BYTES if header.dtype.is_floating_point else 1)
        if method.whole is not None:
            chunks = (method.scratch - method.whole) * min(count, CHUNKED) * WORKING_BYTES
            return (len(self.models) + method.whole) * stored + chunks
        converted = stored if working > stored else 0
        return len(self.models) * (working + converted) + method.scratch * working


def describe_bytes(count: int) -> str:
    """Format a byte count.

    Args:
        count: Number of bytes.

    Returns:
        A string such as `512 kB` or `1.3 GB`.
    """
    for unit, size in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if count >= size:
            return f"{count / size:.3g} {unit}"
    return f"{count} B"
