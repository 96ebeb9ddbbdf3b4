"""The private umask, which all threads share."""

import os
from contextlib import ExitStack

from ripieno.orchestrator.engine.storage.safe_file_writes import private_files


def test_files_stay_private_until_the_last_of_two_overlapping_blocks_ends(tmp_path):
    with ExitStack() as cleanup, ExitStack() as first, ExitStack() as second:
        cleanup.callback(os.umask, os.umask(0o022))
        first.enter_context(private_files())
        second.enter_context(private_files())
        first.close()
        (tmp_path / "private").touch()
    assert (tmp_path / "private").stat().st_mode & 0o777 == 0o600
