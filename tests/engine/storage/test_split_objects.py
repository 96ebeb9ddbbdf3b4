"""Files beyond an object store's size limit."""

from random import Random

import pytest
from pyarrow import fs

from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.engine.storage.folder_mirror import FolderMirror
from ripieno.orchestrator.engine.storage.split_objects import MAX_OBJECT_BYTES, write_parts
from tests.support.s3_server import s3_server

LIMIT = 1000


@pytest.fixture(scope="module")
def s3():
    with s3_server() as server:
        yield server


@pytest.fixture(params=["mock", pytest.param("s3", marks=pytest.mark.soak)])
def storage(request, monkeypatch, tmp_path):
    monkeypatch.setitem(MAX_OBJECT_BYTES, request.param, LIMIT)
    monkeypatch.setattr("ripieno.orchestrator.engine.storage.file_store.PIECE_BYTES", 300)
    if request.param == "s3":
        server = request.getfixturevalue("s3")
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        return Storage(server.make_uri(tmp_path.name))
    made = Storage("mock:///runs")
    made._files.create_dir("runs/model.ripieno-parts")  # unlike a bucket, it needs folders
    return made


def list_objects(storage):
    found = storage._files.get_file_info(fs.FileSelector(storage._root, recursive=True, allow_not_found=True))
    return {info.path: info.size for info in found if info.is_file}


@pytest.mark.parametrize("size_bytes", [LIMIT, LIMIT + 1, 2 * LIMIT, 3456])
def test_a_file_of_any_size_comes_back_whole(storage, tmp_path, size_bytes):
    content = Random(0).randbytes(size_bytes)
    (tmp_path / "model").write_bytes(content)
    FolderMirror(tmp_path, storage).upload(["model"])
    objects = list_objects(storage)
    assert max(objects.values()) <= LIMIT
    assert (len(objects) == 1) == (size_bytes <= LIMIT)
    assert (storage.names(), storage.list_sizes()) == ({"model"}, {"model": size_bytes})
    assert (storage.size_bytes("model"), bytes(storage.read("model"))) == (size_bytes, content)
    FolderMirror(tmp_path / "restored", storage).download(storage.list_sizes())
    assert (tmp_path / "restored/model").read_bytes() == content
    storage.remove("model")
    assert (list_objects(storage), storage.names()) == ({}, set())
    with pytest.raises(FileNotFoundError):
        bytes(storage.read("model"))


def test_a_new_version_replaces_all_of_the_earlier_one(storage):
    for content, objects in ((b"a" * 10, 1), (b"b" * 3500, 5), (b"c" * 1500, 3), (b"d" * 10, 1)):
        storage.write("model", [content])
        assert (bytes(storage.read("model")), len(list_objects(storage))) == (content, objects)


def test_an_interrupted_upload_leaves_the_earlier_version(storage):
    def fail_midway():
        yield b"b" * 2500
        raise OSError("the disk is gone")

    for earlier in ({}, {"model": 1500}):
        with pytest.raises(OSError, match="disk"):
            write_parts(storage._files, f"{storage._root}/model", fail_midway(), LIMIT)
        assert (storage.list_sizes(), storage.names()) == (earlier, set(earlier))
        if earlier:
            assert bytes(storage.read("model")) == b"a" * 1500
        storage.write("model", [b"a" * 1500])
        assert len(list_objects(storage)) == 3
