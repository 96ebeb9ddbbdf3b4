"""The working directories of runs with uploaded code. The oracle is a plain copy of the folder for each run."""

import os
import shutil
from hashlib import sha256
from pathlib import Path
from random import Random
from zipfile import ZipFile

import pytest

from ripieno.cluster.zip_archives import zip_files
from ripieno.orchestrator.controller.uploaded_code_store import PackageInvalid, Packages
from ripieno.orchestrator.engine.storage.private_working_directory import PrivateDirectory
from ripieno.orchestrator.engine.storage.user_code_archive import pack_code
from tests.support.user_projects import write_files

FILES = {"fit.py": "print(1)", "data/a.csv": "a\n1\n", "data/größe.txt": "", ".config": "x", "run.sh": "true"}


def read_tree(folder):
    files = (file for file in folder.rglob("*") if file.is_file())
    return {str(file.relative_to(folder)): (file.read_bytes(), os.access(file, os.X_OK)) for file in files}


def store(tmp_path, data):
    name = sha256(data).hexdigest()
    packages = Packages(tmp_path / "packages")
    packages.take(name, len(data), 0, data)
    return packages.find(name)


def upload(tmp_path, files):
    shutil.rmtree(tmp_path / "project", ignore_errors=True)
    project = write_files(tmp_path / "project", files)
    (project / "run.sh").chmod(0o755)
    return store(tmp_path, zip_files(project, sorted(files)))


def edit(folder, random):
    file = folder / random.choice([*FILES, "out/new.txt", "last.json"])
    action = random.choice(["append", "overwrite", "delete", "chmod"])
    file.parent.mkdir(exist_ok=True)
    if action == "delete":
        file.unlink(missing_ok=True)
    elif action == "chmod" and file.exists():
        file.chmod(0o755)
    else:
        with file.open("a" if action == "append" else "w") as opened:
            opened.write(f"print({random.randrange(3)})")


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.slow
def test_runs_of_one_upload_see_what_they_would_in_copies_of_their_own(tmp_path, seed):
    source = upload(tmp_path, FILES)
    uploaded = read_tree(source)
    random = Random(seed)
    for run in random.choices("abc", k=12):
        private = PrivateDirectory(tmp_path / "work" / run)
        plain = tmp_path / "plain" / run
        if not plain.exists():
            shutil.copytree(tmp_path / "project", plain)
        private.prepare(source)
        assert read_tree(private.path) == read_tree(plain)
        edits = random.random()
        for folder in (private.path, plain):
            edit(folder, Random(edits))
        private.release()
        assert read_tree(private.path) == read_tree(plain)
        written = [name for name, (data, _) in read_tree(plain).items() if data != uploaded.get(name, [None])[0]]
        assert private.list_outputs() == sorted(private.path / name for name in written)
    assert read_tree(source) == uploaded


@pytest.mark.slow
def test_a_hundred_idle_runs_store_their_upload_once(tmp_path):
    source = upload(tmp_path, {**FILES, "large.txt": "x" * 1_000_000})
    for number in range(100):
        private = PrivateDirectory(tmp_path / "work" / str(number))
        private.prepare(source)
        write_files(private.path, {"result.txt": str(number), "__pycache__/fit.pyc": "x" * 100_000})
        private.release()
    stats = [
        file.stat() for folder in ("work", "packages") for file in (tmp_path / folder).rglob("*") if file.is_file()
    ]
    assert sum({stat.st_ino: stat.st_size for stat in stats}.values()) < 1_100_000


def test_a_write_through_an_idle_run_reaches_no_run_that_starts(tmp_path):
    source = upload(tmp_path, FILES)
    first, paused, new = (PrivateDirectory(tmp_path / name) for name in ("first", "paused", "new"))
    for private in (first, paused):
        private.prepare(source)
        private.release()
    (first.path / "fit.py").write_text("print(2)")
    for private in (paused, new):
        private.prepare(source)
        assert read_tree(private.path) == read_tree(tmp_path / "project")


def test_new_code_replaces_the_files_that_its_user_changed_and_keeps_what_the_run_wrote(tmp_path):
    private = PrivateDirectory(tmp_path / "run")
    private.prepare(upload(tmp_path, {**FILES, "old.py": "", "state.json": "0", "log.txt": ""}))
    write_files(private.path, {"last.pt": "weights", "state.json": "5", "log.txt": "epoch 5"})
    private.release()
    private.prepare(upload(tmp_path, {**FILES, "fit.py": "print(2)", "new.py": "", "state.json": "0"}))
    expected = write_files(tmp_path / "project", {"last.pt": "weights", "state.json": "5", "log.txt": "epoch 5"})
    assert read_tree(private.path) == read_tree(expected)


def test_links_out_of_the_directory_are_not_outputs_and_are_not_followed(tmp_path):
    private = PrivateDirectory(tmp_path / "run")
    private.prepare(upload(tmp_path, FILES))
    outside = write_files(tmp_path / "outside", {"a.csv": FILES["data/a.csv"], "token": "secret"})
    shutil.rmtree(private.path / "data")
    (private.path / "data").symlink_to(outside)
    (private.path / "token").symlink_to(outside / "token")
    (private.path / "epoch-3.pt").write_text("weights")
    (private.path / "last.pt").symlink_to("epoch-3.pt")
    os.mkfifo(private.path / "pipe")
    private.release()
    assert [file.name for file in private.list_outputs()] == ["epoch-3.pt", "last.pt"]
    before = read_tree(outside)
    private.prepare(upload(tmp_path, {**FILES, "data/a.csv": "new", "token": "new"}))
    assert (read_tree(outside), (private.path / "data/a.csv").read_text()) == (before, "new")
    private.remove()
    assert not private.root.exists()
    assert [file.stat().st_nlink for file in outside.iterdir()] == [1, 1]


def test_a_folder_that_replaces_a_link_gets_all_its_uploaded_files(tmp_path):
    private = PrivateDirectory(tmp_path / "run")
    private.prepare(upload(tmp_path, FILES))
    (private.path / "data").symlink_to((private.path / "data").rename(tmp_path / "outside"))
    private.prepare(upload(tmp_path, {**FILES, "data/größe.txt": "new"}))
    assert read_tree(private.path) == read_tree(tmp_path / "project")


def test_a_node_without_the_directory_gets_the_files_as_they_were_uploaded(tmp_path):
    private = PrivateDirectory(tmp_path / "run")
    private.prepare(upload(tmp_path, FILES))
    (private.path / "fit.py").unlink()
    with (private.path / "checkpoint.pt").open("wb") as checkpoint:
        checkpoint.truncate(200 << 20)  # more than a package may hold
    (package,) = pack_code(str(private.path), [str(private.path / "data")]).values()
    assert read_tree(store(tmp_path, package)) == read_tree(tmp_path / "project")


def test_an_upload_cannot_name_a_file_outside_its_folder(tmp_path):
    with ZipFile(tmp_path / "package.zip", "w") as archive:
        archive.writestr("../other/fit.py", "")
    with pytest.raises(PackageInvalid):
        store(tmp_path, Path(archive.filename).read_bytes())
