"""Each release's own examples, manual snippets, public-API tests and accepted specs work with the current code.

The quickest programs always run. The others are split into parts, which CI's shards run in turn.
"""

import json
import re
import shutil
import tarfile
from copy import deepcopy
from itertools import accumulate
from pathlib import Path
from zlib import crc32

import pytest

from ripieno.orchestrator.runs.preflight.validate_spec import check, check_statically
from ripieno.orchestrator.spec import SpecInvalid
from tests.compat.programs.differences import DIFFERENCES
from tests.compat.programs.session import EXAMPLE, run_programs
from tests.compat.stored_releases import ALL, FIRST, RELEASES, SECOND
from tests.project.test_manual_commands import LONG, SHORT, list_commands, run_commands
from tests.support.ray_environment import make_ray_home
from tests.support.soak_marks import soak_only

RECORDED = [release for release in ALL if (RELEASES / release / "programs.tar.xz").exists()]

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("release", RECORDED)]

TESTS = Path(__file__).parents[1]
QUICK_S = 6.0  # the recorded seconds of the programs that always run, for each release
PARTS = 7
NEEDS_OUTSIDE_RESOURCES = re.compile(r"arrow/|chat/|fine_tuning/|multi_node/|sites|parallel_runs/ensemble")
"""Examples that need prepared files, the Hugging Face Hub, a cluster, sites or other runs."""


def unpack_programs(release, folder):
    with tarfile.open(RELEASES / release / "programs.tar.xz") as packed:
        packed.extractall(folder, filter="data")
    return folder


def list_examples(folder):
    files = [str(file.relative_to(folder)) for file in (folder / "examples").rglob("*.yaml")]
    usable = [file for file in files if not NEEDS_OUTSIDE_RESOURCES.search(file)]
    runs = [f"{EXAMPLE}runs[{file}]" for file in usable if "deepspeed" not in file]  # its workers are processes
    return [*runs, *(f"{EXAMPLE}passes_its_dry_run[{file}]" for file in usable)]


def select_programs(folder, part):
    """Return the IDs of the quick programs for part 0, and otherwise those of one part of the others."""
    seconds = json.loads((folder / "programs.json").read_text())
    names = sorted(seconds, key=seconds.get)
    quick = [
        name for name, total_s in zip(names, accumulate(map(seconds.get, names)), strict=True) if total_s <= QUICK_S
    ]
    others = sorted({*names, *list_examples(folder)} - set(quick))
    return [name for name in others if crc32(name.encode()) % PARTS == part - 1] if part else quick


def list_unexplained(release, failures):
    """Return the failures that are no deliberate difference."""
    return {
        name: failure
        for name, failure in failures.items()
        if failure
        and not any(
            re.search(each.program, f"{release} {name}") and re.search(each.failure, failure) for each in DIFFERENCES
        )
    }


@pytest.mark.timeout(900)
@pytest.mark.parametrize("part", [0, *soak_only(*range(1, PARTS + 1))])
def test_a_releases_programs_still_work(release, part, tmp_path):
    folder = unpack_programs(release, tmp_path / "programs")
    names = select_programs(folder, part)
    assert names
    failures = {name: result["failure"] for name, result in run_programs(folder, names).items()}
    unexplained = list_unexplained(release, failures)
    assert not unexplained, "\n\n".join(f"{name}\n{failure}" for name, failure in unexplained.items())


def find_rejections(validate, specs):
    rejections = {}
    for spec in specs:
        try:
            validate(deepcopy(spec))
        except SpecInvalid as invalid:
            rejections |= {f"{json.dumps(spec)} {problem.keys}": problem.message for problem in invalid.problems}
    return rejections


@pytest.mark.parametrize("kind", ["valid", *soak_only("checked")])
def test_the_specs_that_a_release_accepted_are_still_accepted(release, kind, project):
    shutil.copy(TESTS / "compat/compat_task.py", project)
    with tarfile.open(RELEASES / release / "programs.tar.xz") as packed:
        specs = json.load(packed.extractfile("specs.json"))[kind]
    assert len(specs) > 100
    validate = check if kind == "checked" else check_statically
    assert list_unexplained(release, find_rejections(validate, specs)) == {}


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_the_commands_of_a_releases_quickstart_still_work(release, tmp_path):
    folder = unpack_programs(release, tmp_path)
    shutil.rmtree(folder / "tests")
    page = folder / "docs/pages" / ("index.md" if release in (FIRST, SECOND) else "quickstart.md")
    lines = list_commands(page)
    assert any(line.startswith("ripieno run") for line in lines)
    if page.name == "index.md":  # it follows `make run`
        lines.insert(0, "ripieno run examples/fashion_mnist/train.yaml")
    run_commands([LONG.sub(SHORT, line) for line in lines], folder, PYTHONPATH="", **make_ray_home(folder))
    assert list(folder.glob("**/runs/*/model.safetensors"))
