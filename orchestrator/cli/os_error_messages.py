"""Messages for operating system errors."""

import errno
from pathlib import Path
from shutil import disk_usage


def describe_os_error(error: OSError) -> str:
    """Describe an OSError and its fix. For a full disk, include the free space."""
    reason = error.strerror or str(error)
    if error.errno == errno.EADDRINUSE:
        return (
            f"{reason}. Another process, perhaps an earlier copy of this command, is using that address. Choose "
            "another address with --listen."
        )
    if error.filename is None:
        return f"operating system error: {reason}."
    file = Path(str(error.filename))
    match error.errno:
        case errno.ENOSPC:
            folder = next(parent for parent in file.absolute().parents if parent.is_dir())
            usage = disk_usage(folder)
            free = f"{usage.free / 1e6:,.1f} of {usage.total / 1e6:,.1f} MB"
            return f"cannot write {file}: the disk has {free} free. Free some space, for example by deleting old runs."
        case errno.EDQUOT:
            return f"cannot write {file}: your disk quota is exceeded. Free some space or have the quota raised."
        case errno.EFBIG:
            return f"cannot write {file}: it exceeds the file size limit. Raise the limit with `ulimit -f`."
    return f"operating system error: {reason} ({file})."
