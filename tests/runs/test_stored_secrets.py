"""A secret is in at most one file, whatever else a run writes."""

import gzip
import io
import json
import tarfile
import zipfile
from shutil import rmtree

import pytest

import ripieno
from ripieno.trainers.errors import SecretUnset
from tests.support.forked_command import start_command
from tests.support.user_projects import write_files

pytestmark = pytest.mark.e2e

SECRET = "made-up-0123456789"
TASK = f"""
import torch
from ripieno import Task
from ripieno.data import digits

class Gated(Task):
    def model(self, hub=None):
        assert hub == {{"token": {SECRET[::-1]!r}[::-1]}}
        print("signed in with", hub["token"])
        return torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(64, 10))

    def data(self, split):
        return digits(split)
"""
SCRIPT = 'echo "$2 and $API_KEY" >&2; test -e "$GATE" || exit 3; echo "$* $API_KEY" >"$GATE"'


def unpack(data):
    if data[:2] == b"\x1f\x8b":
        return unpack(gzip.decompress(data))
    if data[257:262] == b"ustar":
        with tarfile.open(fileobj=io.BytesIO(data)) as archive:
            return b"".join(unpack(archive.extractfile(part).read()) for part in archive if part.isfile())
    if data[:4] == b"PK\x03\x04":
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            return b"".join(unpack(archive.read(name)) for name in archive.namelist())
    return data


def find_secret(folder):
    files = (file for file in folder.rglob("*") if file.is_file())
    return {str(file.relative_to(folder)) for file in files if SECRET.encode() in unpack(file.read_bytes())}


@pytest.fixture
def project(tmp_path):
    return write_files(tmp_path / "project", {"gated_task.py": TASK, "fit.sh": SCRIPT})


@pytest.fixture
def call(tmp_path, project):
    def run(*words, status=0, **variables):
        (output := tmp_path / "output").unlink(missing_ok=True)
        with start_command(*words, output=output, folder=project, environment=variables) as command:
            assert command.wait(280) == status, command.read_output()
            return command.read_output()

    return run


def test_a_model_and_its_descendants_take_a_secret_from_their_environment(project, call, monkeypatch):
    spec = {
        "task": "gated_task:Gated",
        "environment": {"secrets": ["HUB_TOKEN"]},
        "storage": str(project / "backup"),
        "train": {"workers": 1, "epochs": 0.2, "model": {"hub": {"token": "secret:HUB_TOKEN"}}, "registered_as": "a"},
        "then": [{"predict": {"workers": 1}}],
    }
    write_files(project, {"run.json": json.dumps(spec)})
    call("run", "run.json", "--name", "one", HUB_TOKEN=SECRET)
    call("download", "one", "downloaded")
    call("bundle", "one", "--to", "one.tar.gz")
    assert find_secret(project) == set()

    monkeypatch.chdir(project)
    monkeypatch.syspath_prepend(project)
    with pytest.raises(SecretUnset, match="HUB_TOKEN"):
        ripieno.load("one")
    monkeypatch.setenv("HUB_TOKEN", SECRET)
    assert ripieno.load("one")[1].out_features == 10


@pytest.mark.parametrize(
    ("start", "resume", "file"),
    [
        (["run"], ["resume", "job"], "runs/job/withheld.json"),
        (
            ["submit", "--local"],
            ["submit", "--local", "../job.json", "--name", "job"],
            "runs/controller/submissions/job.json",
        ),
    ],
    ids=["run", "submit"],
)
def test_a_commands_secrets_are_in_one_file_from_which_it_resumes(tmp_path, project, call, start, resume, file):
    spec = {
        "command": ["sh", "fit.sh", "--api-key", f"{SECRET}-word", f"--hf_token={SECRET}-option"],
        "environment": {"variables": {"API_KEY": f"{SECRET}-variable", "GATE": str(gate := tmp_path / "gate")}},
        "storage": str(project / "backup"),
    }
    write_files(tmp_path, {"job.json": json.dumps(spec)})
    call(*start, "../job.json", "--name", "job", status=3)
    call("bundle", "job", "--to", "job.tar.gz")
    assert find_secret(project) == {file}
    gate.touch()
    call(*resume)
    assert gate.read_text() == f"--api-key {SECRET}-word --hf_token={SECRET}-option {SECRET}-variable\n"
    assert find_secret(project) == {file}


def test_a_run_whose_submission_is_gone_gets_its_secrets_from_its_spec(tmp_path, project, call):
    spec = {
        "command": ["sh", "fit.sh", "--api-key", SECRET],
        "tracking": {"enabled": False},
    }
    write_files(tmp_path, {"job.json": json.dumps(spec)})
    write_files(project, {"fit.sh": f"GATE={(gate := tmp_path / 'gate')}; {SCRIPT}"})
    call("submit", "--local", "../job.json", "--name", "job", status=3)
    assert find_secret(project) == {"runs/controller/submissions/job.json"}
    rmtree(project / "runs/controller")
    gate.touch()
    assert "command.args.3" in call("resume", "job", status=2)
    assert not gate.read_text()
    call("run", "../job.json", "--name", "job", "--resume")
    assert gate.read_text() == f"--api-key {SECRET} \n"


def test_a_submitted_task_that_prints_a_variable_of_its_spec_leaves_it_in_no_log(tmp_path, project, call):
    write_files(project, {"loud_task.py": "import os\nraise ValueError(print(os.environ['DB_PASSWORD'], flush=True))"})
    spec = {"task": "loud_task:Loud", "train": {"workers": 1}, "environment": {"variables": {"DB_PASSWORD": SECRET}}}
    write_files(tmp_path, {"job.json": json.dumps(spec)})
    call("submit", "--local", "../job.json", "--name", "job", status=1)
    assert find_secret(project) == {"runs/controller/submissions/job.json"}
