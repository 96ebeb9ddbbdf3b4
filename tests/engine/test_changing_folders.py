"""A project's folder is packed while a run writes into it."""

import pytest

from ripieno.cluster.zip_archives import open_archive
from ripieno.orchestrator.engine.storage.user_code_archive import pack_folder


def test_a_file_that_is_deleted_meanwhile_is_left_out_unless_it_is_required(tmp_path):
    def pack(**options):
        for name in ("a.tmp", "mlflow.db-journal", "task.py", "z.env"):
            (tmp_path / name).write_text(name)
        return pack_folder(tmp_path, warn=lambda _: (tmp_path / "a.tmp").unlink(), **options)  # z.env warns last

    assert open_archive(pack()).namelist() == ["task.py"]
    with pytest.raises(FileNotFoundError, match=r"a\.tmp"):
        pack(required=["a.tmp"])
