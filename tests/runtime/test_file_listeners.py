"""The audit hook that the observers of a process's files share."""

import json
import os
import subprocess
import sys

from ripieno.orchestrator.scripts.launch.script_hooks import HOOKS, add_script_hooks

SCRIPT = """
import json, sys, types
from pathlib import Path
from ripieno._shared.run_logging.data_files import watch_files
from ripieno.orchestrator.runtime.user_code.written_files import WrittenFiles

events = []
sys.addaudithook(lambda event, _: events.append(event))
sys.modules["torch"] = types.ModuleType("torch")
written = WrittenFiles()
with watch_files(), watch_files() as watched:
    Path("out.txt").write_text("")
print(json.dumps([events.count("sys.addaudithook"), written.list_paths(), Path("out.txt") in watched.wrote]))
"""


def run_python(folder, *arguments):
    hooks = {"writes": {"file": str(folder / ".record"), "trial": 7, "own": []}}
    environment = add_script_hooks({**os.environ, HOOKS: json.dumps(hooks)}, {})
    output = subprocess.check_output([sys.executable, *arguments], cwd=folder, env=environment)
    return output, [json.loads(line) for line in (folder / ".record").read_text().splitlines()]


def test_all_observers_use_the_hook_that_the_script_started_with(tmp_path):
    output, recorded = run_python(tmp_path, "-c", SCRIPT)
    added_hooks, written, was_watched = json.loads(output)
    assert (added_hooks, written, was_watched) == (0, [str(tmp_path / "out.txt")], True)
    assert [7, str(tmp_path / "out.txt")] in recorded


def test_writes_are_recorded_in_a_python_without_ripieno(tmp_path):
    _, recorded = run_python(
        tmp_path, "-S", "-c", "import os, sitecustomize; open('a', 'w').close(); os.rename('a', 'b')"
    )
    assert recorded == [[7, str(tmp_path / name)] for name in "ab"]
