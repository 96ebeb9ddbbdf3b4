"""Messages for operating system errors name the file, the reason and the fix."""

import errno
import os
import socket
from pathlib import Path
from shutil import disk_usage

import pytest

from ripieno.orchestrator.cli.os_error_handling import describe_os_error


def refused(number: int, file: Path) -> str:
    return describe_os_error(OSError(number, os.strerror(number), str(file)))


def test_a_full_disk_is_reported_with_its_free_space_even_if_the_file_was_never_created(tmp_path: Path) -> None:
    file = tmp_path / "not" / "there" / "file"
    output = refused(errno.ENOSPC, file)
    assert str(file) in output
    assert f"of {disk_usage(tmp_path).total / 1e6:,.1f} MB" in output


def test_limits_are_distinguished_from_full_disks(tmp_path: Path) -> None:
    assert "quota" in refused(errno.EDQUOT, tmp_path)
    assert "ulimit -f" in refused(errno.EFBIG, tmp_path)


def test_an_address_in_use_suggests_another() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(OSError, match="in use") as raised:
        socket.create_server(taken.getsockname())
    assert "--listen" in describe_os_error(raised.value)


def test_other_errors_show_the_system_message(tmp_path: Path) -> None:
    assert f"Read-only file system ({tmp_path})" in refused(errno.EROFS, tmp_path)
    assert "no such bucket" in describe_os_error(OSError("no such bucket"))
