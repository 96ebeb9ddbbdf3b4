"""The ways in which a stored file goes bad."""

import os


def change_bit(file):
    """Keep the size and the time of the last modification, as a faulty disk does."""
    status = file.stat()
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))


DAMAGES = {
    "missing": os.unlink,
    "short": lambda file: os.truncate(file, file.stat().st_size // 2),
    "changed": change_bit,
}
