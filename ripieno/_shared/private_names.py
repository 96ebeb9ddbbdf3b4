"""The route to other libraries' private names, which any of their releases may rename.

The hooks in `run_logging/script_startup` import it through a link, in a Python that may be older and lack Ripieno.
"""

from __future__ import annotations

import sys
from types import FunctionType, MethodType, ModuleType
from typing import Any


class PrivateNameMissing(RuntimeError):
    """A library lacks a private name. It is no `AttributeError`, which `hasattr` and `__getattr__` would swallow."""


def get_private(owner: object, name: str) -> Any:
    """Return the attribute at the dotted path `name` of a library's module, class or instance.

    Raises:
        PrivateNameMissing: The attribute does not exist. The message names the library and its version.
    """
    found = owner
    for part in name.split("."):
        try:
            found = getattr(found, part)
        except AttributeError as error:
            raise PrivateNameMissing(_describe_missing(owner, found, name)) from error
    return found


def set_private(owner: object, name: str, value: object) -> None:
    """Replace the attribute at the dotted path `name`.

    Raises:
        PrivateNameMissing: The attribute does not exist, so the library would ignore the value.
    """
    get_private(owner, name)
    path, _, last = name.rpartition(".")
    setattr(get_private(owner, path) if path else owner, last, value)


def _describe_missing(owner: object, last_found: object, name: str) -> str:
    libraries = _list_libraries([*_list_modules(owner), *_list_modules(last_found)])
    place = " with ".join(libraries) or "its library"
    subject = getattr(owner, "__name__", type(owner).__name__)
    return (
        f"Ripieno needs the private name {subject}.{name}, which is missing in {place}. "
        "Upgrade Ripieno, or install the library's version from Ripieno's constraints.txt."
    )


def _list_modules(owner: object) -> list[str]:
    """Return the names of the modules that define the owner, or its class and that class's bases."""
    if isinstance(owner, ModuleType):
        return [owner.__name__]
    if isinstance(owner, (FunctionType, MethodType)):
        return [owner.__module__]
    kind = owner if isinstance(owner, type) else type(owner)
    return [base.__module__ for base in kind.__mro__]


def _list_libraries(modules: list[str]) -> list[str]:
    """Return the name and version of the modules' packages. A user's own module has no version, and is left out."""
    packages = dict.fromkeys(module.partition(".")[0] for module in modules)
    ignored = {"ripieno", "__main__", *getattr(sys, "stdlib_module_names", ())}
    foreign = [package for package in packages if package not in ignored]
    return [f"{package} {version}" for package in foreign if (version := _find_version(package))]


def _find_version(package: str) -> str | None:
    from importlib import metadata

    if version := getattr(sys.modules.get(package), "__version__", None):
        return str(version)
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None
