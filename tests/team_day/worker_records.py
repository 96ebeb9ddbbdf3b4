"""The records that `project/work.py` writes.

Each process that does a user's work on a node records its node, its visible GPUs, the time at which the kernel created
it, and the time around each second of work. It holds its GPUs, or else one CPU, from its creation to its last record.
So the time in which Ripieno starts and ends a run is in `usage`, but not in these records.
"""

import json
import time
from collections import Counter, defaultdict
from typing import NamedTuple


class Record(NamedTuple):
    run: str
    pid: int
    node: str
    gpus: list[str]
    born_s: float
    first_s: float
    last_s: float


def read_clock():
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def load_records(folder, run="*"):
    """Return the records of one run or of all, oldest process first."""
    files = (file.read_text().split("\n")[:-1] for file in (folder / "records").glob(f"{run}.*"))
    records = (Record(*json.loads(lines[0]), float(lines[1]), float(lines[-1])) for lines in files if lines)
    return sorted(records, key=lambda record: record.born_s)


def sum_held_s(records):
    """Return the GPU- or CPU-seconds by run. A GPU counts once while several processes of one run share it."""
    held_s = Counter()
    counted_until_s = defaultdict(float)
    for record in records:
        for device in record.gpus or [record.pid]:
            key = record.run, record.node, device
            held_s[record.run] += max(0.0, record.last_s - max(record.born_s, counted_until_s[key]))
            counted_until_s[key] = max(counted_until_s[key], record.last_s)
    return held_s
