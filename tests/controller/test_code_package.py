"""The code that is uploaded with a run."""

import io
import json
import os
import shutil
import subprocess
import zipfile

import pytest

from ripieno.cluster.zip_archives import extract_files
from ripieno.orchestrator.engine.storage.user_code_archive import list_package_files, pack_folder
from ripieno.orchestrator.runs.client.left_out_files import find_left_out
from tests.support.user_projects import commit_all, git, write_files

needs_git = pytest.mark.skipif(shutil.which("git") is None, reason="needs git")
PRIVATE = {
    ".env": "TOKEN=x",
    "conf/prod.env": "TOKEN=x",
    ".aws/credentials": "x",
    "ann.json": json.dumps({"address": "a:1", "token": "x", "certificate": "c"}),
    "runs/a/spec.json": "{}",
    "venv/pyvenv.cfg": "",
    "venv/lib/x.py": "",
}


@needs_git
def test_submodules_and_nested_repositories_are_sent_without_their_ignored_files(tmp_path):
    library = write_files(tmp_path / "library", {"net.py": "", ".gitignore": "*.bin"})
    commit_all(library)
    project = write_files(tmp_path / "project", {"task.py": ""})
    commit_all(project)
    git(project, "submodule", "add", str(library), "lib")
    git(project, "clone", str(library), "vendor/clone")
    write_files(project, {"lib/new.py": "", "lib/big.bin": "", "lib/.env": ""})
    assert [name for name in list_package_files(project) if ".git" not in name] == [
        "lib/net.py",
        "lib/new.py",
        "task.py",
        "vendor/clone/net.py",
    ]
    commit_all(project)
    git(tmp_path, "clone", str(project), "fresh")
    warnings = []
    list_package_files(tmp_path / "fresh", warnings.append)
    assert any(warning.startswith("lib ") and "submodule" in warning for warning in warnings)


@pytest.mark.parametrize("in_git", [pytest.param(True, marks=needs_git), False])
def test_untracked_secrets_and_generated_files_are_not_uploaded(tmp_path, in_git):
    write_files(tmp_path, {"task.py": "", "conf/a.json": "{}"})
    if in_git:
        commit_all(tmp_path)
    write_files(tmp_path, {**PRIVATE, "new.py": ""})
    warnings = []
    assert list_package_files(tmp_path, warnings.append) == ["conf/a.json", "new.py", "task.py"]
    assert [warning.split()[0] for warning in warnings] == [".env", "conf/prod.env"]


@needs_git
def test_a_folder_that_git_ignores_is_sent_whole(tmp_path):
    write_files(tmp_path, {".gitignore": "scratch", "scratch/task.py": "", "scratch/more/a.py": ""})
    commit_all(tmp_path)
    assert list_package_files(tmp_path) == [".gitignore"]
    assert list_package_files(tmp_path / "scratch") == ["more/a.py", "task.py"]


@needs_git
def test_linked_code_is_sent_and_linked_data_is_reported(tmp_path):
    write_files(tmp_path, {"shared/net.py": "", "disk/x.bin": "", "project/task.py": ""})
    project = tmp_path / "project"
    for name, target in (("shared", "../shared"), ("data", "../disk"), ("loop", "."), ("broken", "nowhere")):
        (project / name).symlink_to(target)
    commit_all(project)
    warnings = []
    assert list_package_files(project, warnings.append) == ["shared/net.py", "task.py"]
    assert [warning.split()[0] for warning in warnings] == ["data"]


def test_scripts_stay_executable(tmp_path):
    project = write_files(tmp_path / "project", {"train.sh": "#!/bin/sh\necho 3", "task.py": ""})
    (project / "train.sh").chmod(0o755)
    extract_files(zipfile.ZipFile(io.BytesIO(pack_folder(project))), tmp_path / "copy")
    assert subprocess.check_output([tmp_path / "copy" / "train.sh"]) == b"3\n"
    assert not os.access(tmp_path / "copy" / "task.py", os.X_OK)


@needs_git
@pytest.mark.parametrize("is_inside_a_repository_that_ignores_it", [False, True])
def test_a_gitignore_applies_without_a_repository(tmp_path, is_inside_a_repository_that_ignores_it):
    if is_inside_a_repository_that_ignores_it:
        commit_all(write_files(tmp_path, {".gitignore": "project/"}))
    files = {"task.py": "", "keys.py": "", ".gitignore": "keys.py", "a/b.py": "", "a/c.sh": "", "a/.gitignore": "*.sh"}
    assert list_package_files(write_files(tmp_path / "project", files)) == ["a/b.py", "task.py"]


@needs_git
def test_a_missing_file_is_named_only_if_the_upload_left_it_out(tmp_path):
    write_files(tmp_path, {"job.py": "", "settings.py": "", "conf/a.csv": "", ".gitignore": "settings.py\n*.csv"})
    assert find_left_out("ModuleNotFoundError: No module named 'settings'", tmp_path) == ["settings.py"]
    assert find_left_out("No such file or directory: '/srv/runs/work/conf/a.csv'", tmp_path) == ["conf/a.csv"]
    assert find_left_out("No module named 'job'; No module named 'absent'", tmp_path) == []
