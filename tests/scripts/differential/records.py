"""The observations of a script's ranks, in files that outlast a kill."""

import json
from pathlib import Path
from typing import Any, NamedTuple

VICTIM = 1
"""The rank that stalls or is killed."""

STOP_AT = "TEST_STOP_AT"
"""A variable with a rank, and the number of its record at which the run is preempted."""


class Record(NamedTuple):
    """One observation.

    Attributes:
        kind: "call" is a pass or a hook, on any rank. "weights" and "figure" belong to their rank. A "meter" is a
            figure to which a repeated batch adds twice.
    """

    kind: str
    name: str
    step: int
    rank: int
    value: Any


def write_record(start, record):
    with Path(f"records-{start}-{record.rank}").open("a") as file:
        file.write(json.dumps(record) + "\n")


def read_records(folder, start):
    files = sorted(folder.glob(f"records-{start}-*"))
    return [Record(*json.loads(line)) for file in files for line in file.read_text().split("\n")[:-1]]
