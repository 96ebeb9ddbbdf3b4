"""The key by which a script that starts again finds the run that the same call began before.

The position of a call is not enough: a script may skip the calls that it has completed, and would then get their
results for other arguments.
"""

from __future__ import annotations

import json
import os
import re
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from hashlib import sha256
from pathlib import Path

from ripieno.orchestrator.records.migrations.call_keys import dump_for_call_key
from ripieno.orchestrator.search.trials.objective_pickling import dump_bytes
from ripieno.orchestrator.spec import Spec

_START_TIME = re.compile(r"_\d{4}-\d\d-\d\d_\d\d-\d\d-\d\d$")
"""The end of Tune's default name of an experiment."""

_CLASS_ID = re.compile(rb"\x8c [0-9a-f]{32}(?=\x94Nt\x94R)")
"""The random ID that cloudpickle passes when it rebuilds a class."""

_calls = Counter[str]()
_arguments = ContextVar[tuple[object, ...]]("call_arguments", default=())


@contextmanager
def identify_by(*arguments: object) -> Iterator[None]:
    """Identify the block's search by these picklable values, because its objective also holds random draws."""
    token = _arguments.set(arguments)
    try:
        yield
    finally:
        _arguments.reset(token)


def identify_call(spec: Spec) -> str:
    """Return a key from the script's source, the spec, a pickled objective, and the number of equal calls so far."""
    data = dump_for_call_key(spec)
    for place in ("state", "storage"):
        data[place] = _START_TIME.sub("", data[place] or "")
    parts = [os.environ.get("RANK", "").encode()]
    with suppress(OSError):
        parts.append(Path(getattr(sys.modules["__main__"], "__file__", None) or "").read_bytes())
    if spec.search is not None and spec.search.pickled:
        file = Path(data["search"].pop("objective"))
        with suppress(OSError):  # preflight reports it
            parts.append(dump_bytes(_arguments.get()) if _arguments.get() else file.read_bytes())
    digest = sha256()
    for part in (*parts, json.dumps(data, sort_keys=True).encode()):
        digest.update(_CLASS_ID.sub(b"", part))
    key = digest.hexdigest()
    _calls[key] += 1
    return f"{key}-{_calls[key]}"
