"""The public modules import their names on first use, from tables that agree with what type checkers see."""

from __future__ import annotations

import ast
import py_compile
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import ripieno

PACKAGE = Path(ripieno.__file__).parent
LAZY_FILES = sorted(file for file in PACKAGE.glob("*.py") if "import import_export" in file.read_text(encoding="utf-8"))


def read_imports(statements: list[ast.stmt]) -> dict[str, str | None]:
    """Return the module that each name is imported from."""
    imports = (node for node in statements if isinstance(node, ast.ImportFrom))
    return {alias.asname or alias.name: node.module for node in imports for alias in node.names}


def read_literal(statements: list[ast.stmt], name: str) -> object:
    assignments = (node for node in statements if isinstance(node, ast.Assign))
    (value,) = (node.value for node in assignments if ast.unparse(node.targets[0]) == name)
    return ast.literal_eval(value)


@pytest.mark.parametrize("file", LAZY_FILES, ids=lambda file: file.stem)
def test_the_table_agrees_with_the_imports_and_all(file: Path) -> None:
    body = ast.parse(file.read_bytes()).body
    (block,) = (node for node in body if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING")
    table = read_literal(body, "_EXPORTS")
    submodules = read_literal(body, "_SUBMODULES") if file.stem == "__init__" else ()
    assert table | dict.fromkeys(submodules, "ripieno") == read_imports(block.body)
    assert set(read_literal(body, "__all__")) - read_imports(body).keys() == table.keys()


@pytest.mark.parametrize("module", ["ripieno", "ripieno.errors"])
def test_an_unknown_name_is_an_attribute_error(module: str) -> None:
    with pytest.raises(AttributeError, match="missing"):
        _ = import_module(module).missing


def test_names_are_imported_on_first_use_without_source_files(tmp_path: Path) -> None:
    needed = [f"_shared/{name}.py" for name in ("__init__", "aliases", "lazy_exports", "moved_modules")]
    needed += ["orchestrator/__init__.py", "orchestrator/errors.py"]
    for file in [*LAZY_FILES, *(PACKAGE / name for name in needed)]:
        compiled = tmp_path / "ripieno" / file.relative_to(PACKAGE).with_suffix(".pyc")
        py_compile.compile(str(file), str(compiled), doraise=True)
    program = """
import sys
import ripieno.errors, ripieno.extending, ripieno.merging, ripieno.results, ripieno.typing
assert ripieno.errors.__file__.endswith(".pyc")
assert "ripieno.orchestrator" not in sys.modules
assert ripieno.errors.BadInput is sys.modules["ripieno.orchestrator.errors"].BadInput
"""
    # Without site-packages, an import of torch or of the installed Ripieno would fail.
    ended = subprocess.run([sys.executable, "-S", "-c", program], cwd=tmp_path, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
