"""A backup lacks the secrets of its spec, and a resume takes them from the spec that it is given."""

import json
import re
from shutil import rmtree

import pytest

from tests.support.forked_command import start_command
from tests.support.user_projects import read_files, write_files

pytestmark = pytest.mark.e2e

SCRIPT = 'echo "arguments: $*" >&2; test -e go || exit 3; echo "$* $API_KEY" >seen'


def test_a_restored_command_names_its_missing_secrets_and_gets_them_from_its_spec(tmp_path):
    spec = {
        "command": {"args": ["sh", "fit.sh", "--hf_token=made-up-option", "--api-key", "made-up-word"], "retries": 0},
        "environment": {"variables": {"API_KEY": "made-up-variable"}},
        "storage": str(storage := tmp_path / "storage"),
        "tracking": {"enabled": False},
    }
    project = write_files(tmp_path / "project", {"fit.sh": SCRIPT, "job.json": json.dumps(spec)})

    def call(*words):
        (tmp_path / "output").unlink(missing_ok=True)
        with start_command(*words, output=tmp_path / "output", folder=project) as command:
            return command.wait(300), command.read_output()

    run = ("run", "job.json", "--name", "job", "--resume")
    assert call(*run)[0] == 3
    assert not re.findall(r"made-up-\w+", read_files(storage))
    rmtree(project / "runs")
    (project / "go").touch()
    assert call("restore", "job", "--storage", str(storage))[0] == 0
    assert call("show", "job")[0] == 0
    status, output = call("resume", "job")
    assert status == 2, output
    assert all(key in output for key in ("command.args.2", "command.args.4", "environment.variables.API_KEY"))
    assert not (project / "seen").exists()

    status, output = call(*run)
    assert status == 0, output
    assert (project / "seen").read_text() == "--hf_token=made-up-option --api-key made-up-word made-up-variable\n"
    assert not re.findall(r"made-up-\w+", read_files(storage))
    rmtree(project / "runs")
    assert call(*run)[0] == 0
