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
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from ripieno.orchestrator.spec import Spec

_VOLATILE = re.compile(rb"\d{4}-\d\d-\d\d_\d\d-\d\d-\d\d|\x8c [0-9a-f]{32}")
"""The time in Tune's default name of an experiment, and cloudpickle's random ID of a class."""

_calls = Counter[str]()


def identify_call(spec: Spec) -> str:
    """Return a key from the script's source, the spec, a pickled objective, and the number of equal calls so far."""
    data = spec.model_dump(mode="json", exclude={"tracking", "behavior"})
    files = [getattr(sys.modules["__main__"], "__file__", None) or ""]
    if spec.search is not None and spec.search.pickled:
        files.append(data["search"].pop("objective"))
    digest = sha256(_VOLATILE.sub(b"", json.dumps([data, os.environ.get("RANK")], sort_keys=True).encode()))
    for file in files:
        with suppress(OSError):
            digest.update(_VOLATILE.sub(b"", Path(file).read_bytes()))
    key = digest.hexdigest()
    _calls[key] += 1
    return f"{key}-{_calls[key]}"
