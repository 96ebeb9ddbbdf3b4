"""Modules that a long-lived process, such as a notebook, has imported in another version than a run has."""

from __future__ import annotations

import ast
import linecache
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType, FunctionType, ModuleType

import psutil

from ripieno._shared.code_importer import CopyLoader, SourceFiles
from ripieno.orchestrator.runtime.user_code.import_path import is_user_path

KNOWN_SOURCE = "_ripieno_source"
"""Our marker on a module's loader, with the text that the module was imported from. A reload makes a new loader."""


@contextmanager
def hide_stale_modules(files: SourceFiles, paths: Sequence[str] = ()) -> Iterator[None]:
    """Let the block import the copy's version of modules that differ, and give the caller its own back afterwards.

    Args:
        paths: The import folders of a stored run. With them, modules of the same name from other projects are hidden
            too, and so are modules whose constants differ.
    """
    before = _list_user_modules(files)
    stale = {name for name, module in before.items() if _is_stale(name, module, files, paths)}
    hidden = _add_dependents(stale, before, files)
    for name in hidden:
        del sys.modules[name]
    try:
        yield
    finally:
        modules = _list_user_modules(files)
        added = {name: module for name, module in modules.items() if module is not before.get(name)}
        loaders = {name: loader for name in added if isinstance(loader := _get_loader(added[name]), CopyLoader)}
        differs = bool(hidden) or any(_read_file(loader.path) != loader.source for loader in loaders.values())
        for loader in loaders.values():
            linecache.cache.pop(loader.path, None)
        for name in added if differs else ():
            if name in loaders or any(inner.startswith(f"{name}.") for inner in loaders):
                _forget_module(name, before)
        sys.modules.update(hidden)


def _forget_module(name: str, kept: Mapping[str, ModuleType]) -> None:
    module = sys.modules.pop(name, None)
    package, _, attribute = name.rpartition(".")
    if package in kept and vars(kept[package]).get(attribute) is module:
        delattr(kept[package], attribute)


def _list_user_modules(files: SourceFiles) -> dict[str, ModuleType]:
    """Return the users' modules that are named like a file of the copy, and the packages above them.

    They are looked up by name. Reading all of `sys.modules` would copy memory that a forked engine shares.
    """
    found = {}
    for name in _iter_module_names(files):
        module = sys.modules.get(name)
        loader = _get_loader(module) if type(module) is ModuleType else None  # a lazy module is not touched
        if loader is not None and not loader.name.startswith("ripieno.") and is_user_path(loader.path):
            package = name
            while package in sys.modules:
                found[package] = sys.modules[package]
                package = package.rpartition(".")[0]
    return found


def _iter_module_names(files: SourceFiles) -> Iterator[str]:
    """Yield the names under which the copy's files may have been imported."""
    imported = {name for name in files.module_names - {"ripieno", "__main__"} if name in sys.modules}
    for file in files.members if imported else ():
        parts = file.removesuffix(".py").removesuffix("/__init__").split("/")
        yield from (".".join(parts[start:]) for start, part in enumerate(parts) if part in imported)


def _get_loader(module: ModuleType) -> SourceFileLoader | None:
    loader = vars(module).get("__loader__")
    return loader if isinstance(loader, SourceFileLoader) and isinstance(loader.path, str) else None


def _add_dependents(stale: set[str], modules: Mapping[str, ModuleType], files: SourceFiles) -> dict[str, ModuleType]:
    """Return the modules of the stale packages, and of the copy's packages that mention one of those."""
    packages: set[str] = set()
    added = {name.partition(".")[0] for name in stale}
    while added:
        packages |= added
        imported = {f"{word} {package}".encode() for package in added for word in ("import", "from", ",")}
        added = set()
        for name, module in modules.items():
            loader = _get_loader(module)
            source = (files.read(loader.path) if loader else None) or b""
            lines = [line for line in source.splitlines() if b"import " in line]
            if any(words in line for line in lines for words in imported):
                added.add(name.partition(".")[0])
        added -= packages
    return {name: module for name, module in modules.items() if name.partition(".")[0] in packages}


def _is_stale(name: str, module: ModuleType, files: SourceFiles, paths: Sequence[str]) -> bool:
    loader = _get_loader(module)
    if loader is None:
        return False
    wanted = next(filter(None, (files.find_module_file(folder, name) for folder in paths)), loader.path)
    if (source := files.read(wanted)) is None:
        return False
    if Path(wanted).resolve() != Path(loader.path).resolve():
        return True
    if isinstance(loader, CopyLoader):
        return loader.source != source
    if not _was_written_since_start(loader.path):
        vars(loader)[KNOWN_SOURCE] = _read_file(loader.path)
        return bool(vars(loader)[KNOWN_SOURCE] != source)
    if vars(loader).get(KNOWN_SOURCE, source) != source or _read_file(loader.path) != source:
        return True
    # Python does not record whether the import came before or after that write.
    if not _matches_definitions(module, loader.path, source, with_constants=bool(paths)):
        return True
    vars(loader)[KNOWN_SOURCE] = source
    return False


def _read_file(file: str) -> bytes | None:
    try:
        return Path(file).read_bytes()
    except OSError:
        return None


def _was_written_since_start(file: str) -> bool:
    try:
        return bool(Path(file).stat().st_ctime > psutil.Process().create_time() - 1.0)  # the boot time is rounded
    except OSError:
        return True


def _matches_definitions(module: ModuleType, file: str, source: bytes, *, with_constants: bool) -> bool:
    """Return whether a module's functions and methods, and optionally its constants, are those in a text."""
    try:
        tree = ast.parse(source)
        compiled = {*_iter_code(compile(tree, file, "exec", dont_inherit=True))}
    except SyntaxError, ValueError:
        return False
    values = [*vars(module).values()]
    values += [member for value in values if issubclass(type(value), type) for member in vars(value).values()]
    codes = {value.__code__ for value in values if type(value) is FunctionType and value.__code__.co_filename == file}
    return codes <= compiled and (not with_constants or _matches_constants(module, tree.body))


def _iter_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _iter_code(constant)


def _matches_constants(owner: object, statements: Sequence[ast.stmt]) -> bool:
    for statement in statements:
        match statement:
            case ast.ClassDef(name=name) if not _matches_constants(getattr(owner, name, None), statement.body):
                return False
            case (
                ast.Assign(targets=[ast.Name(id=name)], value=ast.Constant(value=value))
                | ast.AnnAssign(target=ast.Name(id=name), value=ast.Constant(value=value))
            ):
                present = getattr(owner, name, None)
                if value is not None and isinstance(present, int | float | str) and present != value:
                    return False
    return True
