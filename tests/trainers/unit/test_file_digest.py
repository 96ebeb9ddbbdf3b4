"""File digests that are started in the background."""

from hashlib import sha256
from pathlib import Path

from ripieno.trainers.tensors.file_sha256 import PART_BYTES, get_file_digest, start_background_digest


def finished(file: Path) -> str | None:
    digest = get_file_digest(file)
    while digest.hash_more():
        pass
    return digest.finish()


def test_a_background_digest_covers_the_whole_file(tmp_path: Path) -> None:
    file = tmp_path / "a.safetensors"
    content = bytes(range(256)) * (PART_BYTES // 256) + b"end"
    file.write_bytes(content)
    start_background_digest([str(tmp_path), str(tmp_path / "not there"), "density=0.2"])
    assert finished(file) == sha256(content).hexdigest()


def test_a_file_changed_during_its_digest_is_reread(tmp_path: Path) -> None:
    file = tmp_path / "a.safetensors"
    file.write_bytes(b"before")
    start_background_digest([str(file)])
    get_file_digest(Path(__file__))  # the first lookup stops the background hashing
    file.write_bytes(b"afterwards")
    assert finished(file) == sha256(b"afterwards").hexdigest()


def test_a_file_that_changes_while_it_is_read_has_no_digest(tmp_path: Path) -> None:
    file = tmp_path / "a.safetensors"
    file.write_bytes(b"before")
    digest = get_file_digest(file)
    digest.hash_more()
    file.write_bytes(b"afterwards")
    assert digest.finish() is None
