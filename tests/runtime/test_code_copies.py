"""A run's copy of its source files: what it holds, and what is imported from it after the project has changed."""

import importlib
import inspect
import json
import os
import shutil
import subprocess
import sys
from importlib.util import spec_from_file_location
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from ripieno._shared.code_importer import SourceFiles, get_active_copy
from ripieno.orchestrator.engine.storage import code_copies, source_listing
from ripieno.orchestrator.engine.storage.code_copies import CodeDamaged, add_version, copy_folders, read_copy
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.source_listing import list_source_names
from ripieno.orchestrator.runtime.user_code.import_path import add_import_paths, track_added_folders
from ripieno.orchestrator.runtime.user_code.kept_code import freeze_code, store_version, use_copy
from tests.support.edited_project import commit_all, project  # noqa: F401
from tests.support.user_projects import write_files

FILES = {
    "kept_top.py": "from kept_package import inner\nfrom kept_plain.deep import leaf\n\ndef f():\n    return 'old'\n",
    "kept_package/__init__.py": "",
    "kept_package/inner.py": "from .other import VALUE\n",
    "kept_package/other.py": "VALUE = 'old'\n",
    "kept_plain/deep/leaf.py": "VALUE = 'old'\n",
}
pytestmark = pytest.mark.usefixtures("project")


def store(name="code"):
    return add_version(copy_folders([str(Path.cwd())]), Path.cwd().parent / name)


def edit():
    write_files(Path.cwd(), {name: text.replace("old", "new") for name, text in FILES.items()})


def delete():
    for entry in Path.cwd().iterdir():
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()


def turn_module_into_package():
    write_files(Path.cwd(), {"kept_top/__init__.py": "raise ValueError"})


def import_values():
    importlib.invalidate_caches()
    top = importlib.import_module("kept_top")
    return {top.f(), top.inner.VALUE, top.leaf.VALUE}


@pytest.mark.parametrize("change", [edit, delete, turn_module_into_package])
def test_modules_have_the_copied_text_and_their_own_path(change):
    write_files(Path.cwd(), FILES)
    copy = store()
    change()
    with use_copy(copy):
        assert import_values() == {"old"}
        assert sys.modules["kept_top"].__file__ == str(Path.cwd() / "kept_top.py")
        assert "'old'" in inspect.getsource(sys.modules["kept_top"].f)
    assert get_active_copy() is None


@pytest.mark.parametrize("imports_first", [True, False])
def test_the_caller_keeps_the_present_code(imports_first):
    write_files(Path.cwd(), FILES)
    copy = store()
    edit()
    before = importlib.import_module("kept_top") if imports_first else None
    with use_copy(copy):
        assert import_values() == {"old"}
    assert import_values() == {"new"}
    assert before in (None, sys.modules["kept_top"])


@pytest.mark.parametrize("file", ["kept_top.py", "kept_package/other.py", "kept_plain/deep/leaf.py"])
def test_a_module_that_was_edited_after_its_import_is_imported_again(file):
    write_files(Path.cwd(), FILES)
    import_values()
    Path(file).write_text(FILES[file].replace("old", "new"))
    with use_copy(store(), [str(Path.cwd())]):
        assert import_values() == {"old", "new"}


@pytest.mark.parametrize("is_on_path", [False, True])
def test_another_projects_modules_are_hidden_only_from_a_new_run(is_on_path, tmp_path):
    other = write_files(tmp_path / "other", FILES | {"kept_late.py": ""})
    edit()
    Path("kept_late.py").touch()
    add_import_paths(Path.cwd())
    if is_on_path:
        sys.path.append(str(other))
    with track_added_folders():
        add_import_paths(other)
        assert import_values() == {"old"}
    loaded = sys.modules["kept_top"]
    with track_added_folders(), freeze_code():
        assert import_values() == {"new"}
    assert sys.modules["kept_top"] is loaded  # or its model could not be pickled
    assert importlib.import_module("kept_late").__file__ == str(other / "kept_late.py")


def test_another_project_that_the_user_puts_first_stays_first(tmp_path):
    other = write_files(tmp_path / "other", FILES)
    edit()
    with track_added_folders():
        add_import_paths(other)
    sys.path.insert(0, str(other))
    with track_added_folders(), freeze_code():
        assert import_values() == {"old"}


def test_unchanged_modules_keep_their_identity():
    write_files(Path.cwd(), FILES)
    before = importlib.import_module("kept_top")
    with use_copy(store(), [str(Path.cwd())]):
        assert importlib.import_module("kept_top") is before


@pytest.mark.parametrize(
    "source",
    [b"\xef\xbb\xbfV = '\xc3\xa9'\r\n", b"# coding: latin-1\nV = '\xe9'", b"\x0c\nV = '\xc3\xa9'\r"],
)
def test_a_file_is_decoded_as_python_does(source):
    Path("kept_top.py").write_bytes(source)
    copy = store()
    delete()
    with use_copy(copy):
        assert importlib.import_module("kept_top").V == "é"


def test_an_editable_package_with_its_own_finder_is_kept(tmp_path, monkeypatch):
    library = write_files(tmp_path / "my library", {"kept_library/__init__.py": "VALUE = 'old'"})
    origin = {"url": library.as_uri(), "dir_info": {"editable": True}}
    site = write_files(tmp_path / "site-packages", {"kept-1.dist-info/direct_url.json": json.dumps(origin)})
    file = library / "kept_library/__init__.py"

    class Finder:
        def find_spec(self, name, path=None, target=None):
            return spec_from_file_location(name, file) if name == "kept_library" else None

    monkeypatch.syspath_prepend(site)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path, Finder()])
    with freeze_code():
        file.write_text("VALUE = 'new'")
        assert importlib.import_module("kept_library").VALUE == "old"


def test_libraries_on_the_import_path_are_not_copied(tmp_path, monkeypatch):
    target = write_files(tmp_path / "libraries", {"kept_library.py": "", "kept_library-1.dist-info/RECORD": ""})
    monkeypatch.syspath_prepend(target)
    with freeze_code():
        assert str(target) not in [folder.path for folder in read_copy(get_active_copy()).folders]


def test_only_source_files_are_copied():
    others = [".env", ".hidden/a.py", "env/pyvenv.cfg", "env/bin/a.py", "runs/r/a.py", "data/rows.csv"]
    others += ["state/r/spec.json", "state/r/journal/lock", "state/r/trials/a.py"]
    sources = ["a.py", "go.sh", "data/loader.py", "lib/runs/__init__.py", "src/a/b/größe.py"]
    write_files(Path.cwd(), dict.fromkeys([*others, *sources], ""))
    Path("loop").symlink_to(".")
    Path("broken.py").symlink_to("nowhere")
    os.mkfifo("pipe.py")
    os.truncate("data/rows.csv", 50 << 30)
    assert set(SourceFiles(read_copy(store())).members) == {str(Path.cwd() / name) for name in sources}
    Path("data/rows.csv").unlink()


def test_a_tree_of_data_is_not_walked_to_its_end(monkeypatch):
    monkeypatch.setattr(source_listing, "MAX_DATA_ENTRIES", 50)
    write_files(Path.cwd(), {f"images/{label}/{n}.jpg": "" for label in range(30) for n in range(10)} | FILES)
    listed, scandir = [], os.scandir
    monkeypatch.setattr(os, "scandir", lambda folder: listed.append(folder) or scandir(folder))
    assert set(list_source_names(Path.cwd())) == set(FILES)
    assert len(listed) < 10


def test_too_much_code_is_copied_in_part_with_a_warning(monkeypatch):
    monkeypatch.setattr(code_copies, "MAX_PACKAGE_BYTES", 110)
    write_files(Path.cwd(), FILES)
    with capture_logs() as logs, use_copy(store()):
        assert import_values() == {"old"}
    assert [line["event"] for line in logs] == ["code_copied_in_part"]


@pytest.mark.parametrize("is_repository", [True, False])
def test_ignored_files_are_marked(is_repository, tmp_path):
    write_files(Path.cwd(), {".gitignore": "keys.py\nlocal\n", "a.py": "", "sub/keys.py": "", ":odd.py": ""})
    Path("local").symlink_to(write_files(tmp_path / "elsewhere", {"b.py": ""}))
    commit = commit_all() if is_repository else ""
    (folder,) = copy_folders([str(Path.cwd())]).folders
    assert (folder.commit, folder.ignored) == (commit, ("local/b.py", "sub/keys.py"))


def test_an_untracked_source_file_makes_the_commit_dirty():
    write_files(Path.cwd(), {"a.py": ""})
    commit = commit_all()
    write_files(Path.cwd(), {"results.csv": ""})
    assert copy_folders([str(Path.cwd())]).folders[0].commit == commit
    write_files(Path.cwd(), {"task.py": ""})
    assert copy_folders([str(Path.cwd())]).folders[0].commit == f"{commit}-dirty"


def test_a_hundred_runs_store_unchanged_code_once(tmp_path):
    write_files(Path.cwd(), {"large.py": "#" * (4 << 20)})
    copy = copy_folders([str(Path.cwd())])
    for number in range(100):
        (folder := tmp_path / "runs" / str(number)).mkdir(parents=True)
        version = store_version(copy, RunFolder(folder))
        write_files(version.parent, dict.fromkeys(["script.txt", ".DS_Store", f"note {number}"], ""))
    assert int(subprocess.check_output(["du", "-sb", tmp_path / "runs"]).split()[0]) < 6 << 20
    shutil.rmtree(tmp_path / "runs" / "0")
    assert read_copy(version) == copy


def test_a_damaged_copy_is_refused_and_not_shared(tmp_path):
    write_files(Path.cwd(), FILES)
    damaged = store()
    (archive,) = damaged.glob("*.zip")
    archive.write_bytes(archive.read_bytes().replace(b"old", b"odd"))
    with pytest.raises(CodeDamaged):
        read_copy(damaged)
    copy = copy_folders([str(Path.cwd())])
    assert read_copy(add_version(copy, tmp_path / "second", [damaged.parent])) == copy


def test_a_copy_of_release_0_5_0_is_read_and_not_stored_again():
    write_files(Path.cwd(), FILES)
    version = store()
    (archive,) = version.glob("*.zip")
    manifest = f'{{"folders":[{{"path":"{Path.cwd()}","sha256":"{archive.stem}","commit":"","ignored":[]}}]}}'
    assert json.loads((version / "manifest.json").read_text()) == json.loads(manifest)
    (version / "manifest.json").write_text(manifest)
    assert store() == version
    edit()
    with use_copy(version):
        assert import_values() == {"old"}


@pytest.mark.parametrize("manifest", ["", "[]", '{"folders": [{}]}'])
def test_a_copy_with_a_damaged_manifest_is_refused(manifest):
    version = store()
    (version / "manifest.json").write_text(manifest)
    with pytest.raises(CodeDamaged):
        read_copy(version)
    with pytest.raises(CodeDamaged):
        store()
