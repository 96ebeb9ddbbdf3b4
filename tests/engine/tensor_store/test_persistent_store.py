"""An unreadable persisted value counts as missing, and every read reports why."""

import pytest

from ripieno.orchestrator.engine.core.messages import Ref
from ripieno.orchestrator.engine.tensor_store.in_process_store import MemoryValues
from ripieno.orchestrator.engine.tensor_store.persistent_store import MemoryFiles, PersistedValues
from ripieno.orchestrator.errors import ValueMissing

REF = Ref("1.weights")


@pytest.mark.parametrize("where", ["persisted", "kept"])
def test_a_damaged_file_is_named_each_time_until_it_is_written_again(where: str) -> None:
    files = MemoryFiles()
    stores = {name: PersistedValues(files if name == where else MemoryFiles()) for name in ("persisted", "kept")}
    values = MemoryValues(**stores)
    store, data = stores[where], memoryview(b"whole")
    store.write(REF, data)
    (name,) = files
    files[name] = b"half"
    for _ in range(2):
        with pytest.raises(ValueMissing, match="fails its checksum"):
            values.get(REF)
        assert REF not in values
    store.write(REF, data)
    assert REF in values
    assert bytes(store.read(REF)) == b"whole"


def make_store(files: MemoryFiles, **values: bytes) -> tuple[PersistedValues, dict[Ref, str]]:
    """Write these values, and return the store and their checksums."""
    store = PersistedValues(files)
    for name, data in values.items():
        store.write(Ref(name), memoryview(data))
    return store, {Ref(name): checksum for name in values if (checksum := store.checksum(Ref(name)))}


def test_a_file_without_a_matching_checksum_counts_as_missing() -> None:
    files = MemoryFiles()
    _, ours = make_store(files, a=b"ours", b=b"other")
    later = PersistedValues(files)
    assert Ref("a") not in later
    with pytest.raises(ValueMissing, match="never saved"):
        later.read(Ref("a"))
    later.register_checksums({Ref("a"): ours[Ref("a")]})
    assert [name in later for name in ("a", "b")] == [True, False]
    assert bytes(later.read(Ref("a"))) == b"ours"


def test_another_runs_value_of_the_same_name_is_not_read() -> None:
    theirs_in = MemoryFiles()
    _, theirs = make_store(theirs_in, a=b"theirs")
    files = MemoryFiles()
    _, ours = make_store(files, a=b"ours")
    (our_file,), (their_file,) = files, theirs_in
    for foreign in ({their_file: b"theirs"}, {our_file: b"theirs"}):
        later = PersistedValues(MemoryFiles(foreign))
        later.register_checksums(ours)
        with pytest.raises(ValueMissing):
            later.read(Ref("a"))
    both = PersistedValues(MemoryFiles({**theirs_in, **files}))
    both.register_checksums(ours)
    assert bytes(both.read(Ref("a"))) == b"ours"
    assert theirs != ours


def test_one_value_copied_over_another_is_noticed() -> None:
    files = MemoryFiles()
    _, ours = make_store(files, a=b"first", b=b"second")
    named = {name.partition(".")[0]: name for name in files}
    copied = MemoryFiles({named["a"]: b"first", named["b"]: b"first", named["a"].replace("a.", "b.", 1): b"first"})
    later = PersistedValues(copied)
    later.register_checksums(ours)
    with pytest.raises(ValueMissing, match="fails its checksum"):
        later.read(Ref("b"))
    assert bytes(later.read(Ref("a"))) == b"first"


def test_retain_also_deletes_unknown_values() -> None:
    files = MemoryFiles()
    make_store(files, a=b"left by an engine that died before it could say so")
    store, _ = make_store(files, b=b"ours")
    store = PersistedValues(files)
    store.write(Ref("b"), memoryview(b"ours"))
    store.retain([Ref("b")])
    assert [name.partition(".")[0] for name in files] == ["b"]


@pytest.mark.parametrize("size_bytes", [4, 5, 8, 45])
def test_a_large_value_is_stored_in_shards(monkeypatch: pytest.MonkeyPatch, size_bytes: int) -> None:
    monkeypatch.setattr("ripieno.orchestrator.engine.tensor_store.persistent_store.SHARD_BYTES", 4)
    files, data = MemoryFiles(), bytes(range(size_bytes))
    _, checksums = make_store(files, weights=data)
    assert max(map(len, files.values())) == 4
    monkeypatch.undo()  # how it was cut is read from the files' names
    store = PersistedValues(files)
    store.register_checksums(checksums)
    store.retain(checksums)
    assert bytes(store.read(Ref("weights"))) == data
    store.retain(())
    assert not files


def test_a_value_with_a_missing_shard_counts_as_missing_and_is_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ripieno.orchestrator.engine.tensor_store.persistent_store.SHARD_BYTES", 4)
    files = MemoryFiles()
    _, checksums = make_store(files, rewritten=b"0123456789", abandoned=b"9876543210")
    for name in [name for name in files if name.endswith("00002-of-00003")]:
        del files[name]
    store = PersistedValues(files)
    store.register_checksums(checksums)
    assert not any(ref in store for ref in checksums)
    store.write(Ref("rewritten"), memoryview(b"0123456789"))
    store.retain(checksums)
    assert bytes(store.read(Ref("rewritten"))) == b"0123456789"
    assert len(files) == 3
