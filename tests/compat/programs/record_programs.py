"""Store a release's programs: `python -m tests.compat.programs.record_programs COMMIT`, which `record_release` calls.

Many snippets are fragments, and an extracted test may have lost something that it needs. `programs.json` therefore
lists only the candidates that pass, with their seconds. One that fails with the current code is tried with the release.
"""

import json
import shutil
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.compat.programs.session import EXAMPLE, run_programs
from tests.compat.release_installation import install_release, remove_owner
from tests.compat.stored_releases import FIRST, RELEASES, SECOND

HERE = Path(__file__).parent
OPTIONS = ("-m", "not soak and not gpu and not standin", "--timeout=120", f"--deselect={EXAMPLE}")

DOORWAYS = {
    FIRST: {
        "orchestrator.cli.app": "app",
        "orchestrator.spec": "SpecInvalid, check",
        "orchestrator.lifecycle": "resume, start",
        "orchestrator.chain": "run_chain",
        "orchestrator.verify": "replay",
        "tests.support.runs": "StopAfter, inline as open_inline_pool, virtual as make_virtual_opener",
    },
    SECOND: {
        "orchestrator.cli.app": "app",
        "orchestrator.spec": "SpecInvalid",
        "orchestrator.gate": "check",
        "orchestrator.running.lifecycle": "resume, start",
        "orchestrator.running.chain": "run_chain",
        "orchestrator.replay.verify": "replay",
        "tests.support.runs": "StopAfter, inline as open_inline_pool, virtual as make_virtual_opener",
    },
}
"""The names of `doorways.py` in the releases that had them elsewhere, by module."""

STATIC_CHECK = """
def check_statically(spec):
    with patch.object(sys.modules[check.__module__], "absences", lambda spec: ()):
        return check(spec)
"""
"""The first two releases cannot validate a spec without its task."""


def write_doorways(commit, release, folder):
    """Write the release's own `doorways`, with a copy of its pools, since their module is among those rewritten."""
    text = (HERE / "doorways.py").read_text()
    pools = "tests.support.runs" if commit in DOORWAYS else "tests.support.digits_runs"
    if commit in DOORWAYS:
        imports = "".join(f"from {module} import {names}\n" for module, names in DOORWAYS[commit].items())
        text = f"import sys\nfrom unittest.mock import patch\n{imports}{STATIC_CHECK}{text[text.index('__all__') :]}"
    else:
        text = text.replace("from digits_runs", f"from {pools}")
    (folder / "doorways.py").write_text(f"{text}MODULES = [{pools!r}]\n")
    shutil.copy(release / f"{pools.replace('.', '/')}.py", folder / "digits_runs.py")
    return text.replace(f"from {pools}", "from digits_runs")


def copy_documents(release, programs):
    shutil.copytree(release / "examples", programs / "examples")
    shutil.copy(release / "README.md", programs)
    for page in (release / "docs/pages").rglob("*.md"):
        if "```" in page.read_text():
            (programs / "docs/pages").mkdir(parents=True, exist_ok=True)
            shutil.copy(page, programs / "docs/pages")
    shutil.copytree(release / "tests", programs / "tests", ignore=shutil.ignore_patterns("*.py", "compat"))


def record_programs(commit, folder):
    release = install_release(commit, folder)
    target = RELEASES / commit
    tools = folder / "tools"
    programs = folder / "programs"
    tools.mkdir()
    programs.mkdir()
    copy_documents(release.source, programs)
    doorways = write_doorways(commit, release.source, tools)
    for name in ("public_test_extraction.py", "spec_generation.py", "../compat_task.py"):
        shutil.copy(HERE / name, tools)
    release.run("public_test_extraction.py", release.source, programs, target / "surface.json", cwd=tools)
    release.run("spec_generation.py", programs / "specs.json", cwd=tools)

    current = Path(shutil.copytree(programs, folder / "current"))
    results = run_programs(current, None, *OPTIONS)
    if failed := [name for name, result in results.items() if result["failure"]]:
        released = Path(shutil.copytree(programs, folder / "released"))
        (released / "doorways.py").write_text(doorways)
        shutil.copy(tools / "digits_runs.py", released)
        results |= run_programs(released, failed, *OPTIONS, release=release)
    passed = {name: round(result["seconds"], 2) for name, result in results.items() if not result["failure"]}
    (programs / "programs.json").write_text(json.dumps(passed, indent=1))
    with tarfile.open(target / "programs.tar.xz", "w:xz") as packed:
        for path in sorted(programs.iterdir()):
            packed.add(path, path.name, filter=remove_owner)


if __name__ == "__main__":
    with TemporaryDirectory(prefix="release-", dir="/tmp") as temporary:
        record_programs(sys.argv[1], Path(temporary))
