"""The least that a uniform merge with checksums takes: `python bare_loop.py ONE OTHER OUT`."""

from __future__ import annotations

import hashlib
import sys
from pathlib import Path

from safetensors import safe_open
from safetensors.torch import save_file


def average_shards(one: Path, other: Path, out: Path) -> None:
    """Write the mean of two equally sharded models, and hash every file that is read or written."""
    out.mkdir()
    for shard in sorted(file.name for file in one.glob("*.safetensors")):
        with safe_open(one / shard, "pt") as first, safe_open(other / shard, "pt") as second:
            names = first.keys()
            means = {name: first.get_tensor(name).lerp(second.get_tensor(name), 0.5) for name in names}
        save_file(means, out / shard)
        for folder in (one, other, out):
            with (folder / shard).open("rb") as file:
                hashlib.file_digest(file, "sha256")


if __name__ == "__main__":
    average_shards(*map(Path, sys.argv[1:]))
