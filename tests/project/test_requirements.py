"""pyproject.toml declares everything that is imported, and CI tests its lower bounds."""

import re
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
REQUIRED = [*map(Requirement, PROJECT["dependencies"])]
OPTIONAL = [Requirement(line) for extra in PROJECT["optional-dependencies"].values() for line in extra]
IMPORT = re.compile(r"^ *(?:import (\w+)[\w.]*(?: as \w+)?(?:$|  #)|from (\w+)[\w.]* import )", re.MULTILINE)


def read_pins(name):
    pins = re.findall(r"^([\w.-]+)==(\S+)", (ROOT / name).read_text(), re.MULTILINE)
    return {canonicalize_name(package): Version(version) for package, version in pins}


@pytest.mark.slow
def test_every_import_is_declared():
    folders = ("cluster", "orchestrator", "protos", "ripieno", "trainers")
    texts = (file.read_text() for folder in folders for file in (ROOT / folder).rglob("*.py"))
    imported = {"".join(found) for text in texts for found in IMPORT.findall(text)}
    imported -= {*sys.stdlib_module_names, "ripieno", "task", "pydantic_core"}  # a template's module; part of pydantic
    declared, owners = {canonicalize_name(each.name) for each in REQUIRED + OPTIONAL}, packages_distributions()
    assert "scipy" in imported
    assert [name for name in imported if declared.isdisjoint(map(canonicalize_name, owners.get(name, [name])))] == []


def test_the_oldest_set_has_the_lower_bounds():
    bounds = {
        canonicalize_name(each.name): Version(next(bound.version for bound in each.specifier if bound.operator == ">="))
        for each in REQUIRED
    }
    assert f"torch={bounds.pop('torch')} resolution=lowest" in (ROOT / ".ci/environment").read_text()
    pins = read_pins(".ci/oldest.txt")
    assert {name: pins.get(name) for name in bounds} == bounds
