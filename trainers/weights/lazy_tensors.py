"""Named tensors that are read one at a time, so that they need not all be in the host's memory."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping

from torch import Tensor

from ripieno.trainers.tensors.safetensors_encoding import Tensors


class LazyTensors(Mapping[str, Tensor]):
    """A mapping that calls `read` at each access.

    Attributes:
        forms: A tensor of each one's shape and dtype, on any device.
    """

    def __init__(self, forms: Tensors, read: Callable[[str], Tensor]) -> None:
        self.forms, self._read = forms, read

    def __getitem__(self, name: str) -> Tensor:
        if name not in self.forms:
            raise KeyError(name)
        return self._read(name)

    def __contains__(self, name: object) -> bool:
        return name in self.forms

    def __iter__(self) -> Iterator[str]:
        return iter(self.forms)

    def __len__(self) -> int:
        return len(self.forms)


def get_forms(tensors: Tensors) -> Tensors:
    """Return tensors with these names, shapes and dtypes, without reading any."""
    return tensors.forms if isinstance(tensors, LazyTensors) else tensors


def select_lazily(tensors: Tensors, names: Collection[str]) -> LazyTensors:
    """Return some of the tensors, without reading any."""
    forms = get_forms(tensors)
    return LazyTensors({name: forms[name] for name in names}, tensors.__getitem__)
