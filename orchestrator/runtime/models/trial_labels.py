"""Detection of the labels in the configurations of a function's search, without running its pickled code."""

from __future__ import annotations

import io
import json
from collections.abc import Mapping
from typing import Any

from safetensors.numpy import load

from ripieno.orchestrator.engine.core.messages import GIVEN, Ref
from ripieno.orchestrator.engine.core.objective_function_trial_requests import PICKLE
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.storage.file_store import Storage
from ripieno.orchestrator.engine.storage.object_labels import ObjectLabel
from ripieno.orchestrator.engine.storage.run_folder import RunFolder, locate_part
from ripieno.orchestrator.engine.tensor_store.persistent_store import PersistedValues
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.records.stored_trials import read_search_spec
from ripieno.trainers.merging.io.safe_unpickling import Placeholder, load_with_placeholders

DECODING_OBJECTIVE = b"DecodingObjective"
"""The name under which stored searches have pickled the wrapper that holds their options."""

TEXT_BUILDERS = ("pathlib.", "numpy.core.multiarray.scalar", "numpy._core.multiarray.scalar")
"""Prefixes of the pickled names of objects for which a string is a faithful substitute."""


def read_options(files: RunFolder) -> Any:
    """Return a search's `PythonValues.originals`, with placeholders for objects. Raises BadInput."""
    spec = read_search_spec(files)
    if spec.search is None or not spec.search.pickled or spec.search.advisor:
        return {}
    try:
        values = PersistedValues(Storage(locate_part("kept", spec.storage, files)))
        started = JournalReader(files.journal, files.run).started()
        values.register_checksums(started.given if started else {})
        pickled = load(bytes(values.read(Ref(GIVEN + PICKLE))))[PICKLE].tobytes()
        if DECODING_OBJECTIVE not in pickled:
            return {}
        return load_with_placeholders(io.BytesIO(pickled)).state["values"].state["originals"]
    except Exception as error:  # pickle raises many kinds
        raise BadInput(
            f"the space of the search {files.run} cannot be read ({error}); pass its result object to ripieno.merge"
        ) from error


def mark_labels(config: Mapping[str, Any], options: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Return a configuration with an `ObjectLabel` for each string that stands for something else in `options`."""
    return {
        name: _mark_value(value, options.get(name, {}).get(json.dumps(value), value)) for name, value in config.items()
    }


def _mark_value(value: Any, original: Any) -> Any:
    if isinstance(value, list) and isinstance(original, list | tuple):
        return [*map(_mark_value, value, original)]
    if isinstance(value, dict) and isinstance(original, dict):
        return {str(key): _mark_value(value[str(key)], item) for key, item in original.items()}
    is_text = isinstance(original, str) or (
        isinstance(original, Placeholder) and original.name.startswith(TEXT_BUILDERS)
    )
    return ObjectLabel(value) if isinstance(value, str) and not is_text else value
