"""A node's copy of the automatic checkpoints, with a folder in place of the bucket."""

from threading import Event

from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.scripts.balancing.rank_exchange import StoreExchange
from ripieno.orchestrator.scripts.balancing.store_peers import StorePeers
from ripieno.orchestrator.scripts.checkpointing.checkpoint_folder import CheckpointFolder, Manifest
from ripieno.orchestrator.scripts.checkpointing.checkpoint_writer import CheckpointWriter
from ripieno.orchestrator.scripts.launch import checkpoints
from ripieno.orchestrator.scripts.launch.autosave_channel import RankChannel
from tests.support.autosave_node import open_channel
from tests.support.remote_worker import wait_until


def test_a_slow_bucket_always_has_a_complete_checkpoint(tmp_path, monkeypatch):
    is_open = Event()
    upload = Storage.upload

    def upload_slowly(storage, name, file):
        if name.endswith("weights"):
            assert is_open.wait(60)
        upload(storage, name, file)

    monkeypatch.setattr(Storage, "upload", upload_slowly)
    monkeypatch.setattr(checkpoints, "QUIET_S", 0.02)
    bucket = CheckpointFolder(tmp_path / "bucket/run/autosave")
    node = open_channel(tmp_path)
    node.use_folder(str(tmp_path / "copy"), is_mirrored=True)
    writer = CheckpointWriter(node.settings, RankChannel(node.settings, 0), 0, "")

    def save(step):
        peers = StorePeers(StoreExchange())
        manifest = Manifest(step, 1, [0], {})
        return writer.write(peers, 0, manifest, lambda folder: (folder / "weights").write_text("1"), is_last=False)

    with checkpoints.mirror_checkpoints(str(bucket.path), tmp_path / "copy", bool, node.note_upload):
        assert save(1)
        assert not save(2)
        assert bucket.find_latest() is None
        is_open.set()
        for step in (2, 3):
            wait_until(lambda step=step: save(step))
            assert bucket.find_latest().manifest.step >= step - 1
    assert bucket.find_latest().manifest.step == 3
    assert len(list(bucket.path.glob("*/weights"))) == 2
