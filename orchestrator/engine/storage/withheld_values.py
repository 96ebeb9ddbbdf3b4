"""The secrets in a spec that a run's backup lacks, and that a resume takes from the spec that it is given.

A Task's arguments are not among them, because its snapshots and its model's description need those too.
"""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, TypeAlias

from ripieno._shared import behaviors
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.safe_file_writes import private_files, write_durably
from ripieno.orchestrator.engine.storage.uris import redact_spec
from ripieno.orchestrator.errors import BadInput, JournalDamaged

Keys: TypeAlias = tuple[str | int, ...]
Withheld: TypeAlias = Mapping[Keys, str | None]
"""The values by their place in the spec. None stands for one that is not on this machine."""

_WITHHELD_KEY = re.compile(r"(then\.\d+\.)?(environment|tracking|storage|command|search\.command)(\.|$)")


class SecretsMissing(BadInput):
    """A restored run cannot continue. The arguments are its name and the spec keys."""

    def __str__(self) -> str:
        run, keys = self.args
        return (
            f"the backup of run {run} does not have the secrets in {keys}. Resume it with the spec or command that "
            f"has them: ripieno run SPEC --name {run} --resume"
        )


def find_secrets(spec: Any) -> dict[Keys, str]:
    """Return the values of a dumped spec that its backup must not have."""
    if not behaviors.keeps_secrets_from_backups(look_up(spec, ("behavior",)) or behaviors.FIRST_BEHAVIOR):
        return {}
    return {keys: value for keys, value in find_redacted(spec).items() if _WITHHELD_KEY.match(_join(keys))}


def find_redacted(spec: Any) -> dict[Keys, str]:
    """Return the values of a dumped spec that `redact_spec` hides or alters."""
    return dict(_iter_changes(spec, redact_spec(spec)))


def hide_values(spec: Any) -> Any:
    """Return a dumped spec as its backup has it."""
    redacted = redact_spec(spec)
    return insert_values(spec, {keys: look_up(redacted, keys) for keys in find_secrets(spec)})


def insert_values(spec: Any, values: Withheld) -> Any:
    """Return a dumped spec with those of the values that are known."""
    spec = copy.deepcopy(spec) if values else spec
    for keys, value in values.items():
        if value is not None and look_up(spec, keys) is not None:
            look_up(spec, keys[:-1])[keys[-1]] = value
    return spec


def look_up(spec: Any, keys: Keys) -> Any:
    """Return a part of a dumped spec, or None."""
    try:
        for key in keys:
            spec = spec[key]
    except (LookupError, TypeError):
        return None
    return spec


def encode_withheld(values: Withheld) -> bytes:
    return json.dumps([*values.items()]).encode()


def load_withheld(files: RunFolder) -> dict[Keys, str | None]:
    """Return the values that a restored run's journal lacks. Raises JournalDamaged."""
    try:
        return {tuple(keys): value for keys, value in json.loads(files.withheld.read_bytes())}
    except (FileNotFoundError, NotADirectoryError):
        return {}
    except (ValueError, TypeError) as error:
        raise JournalDamaged(str(files.withheld), 0, f"this file cannot be parsed ({error}); restore the run") from None


@private_files()
def supply_values(files: RunFolder, stored: Any, spec: Any) -> None:
    """Give a restored run the secrets of a dumped spec, where that otherwise agrees with the `stored` one.

    The storage's options and the environment may differ, and a variable that is no longer set becomes empty.
    """
    withheld, given = load_withheld(files), dict[Keys, str]()
    for keys in withheld:
        value = look_up(spec, keys)
        if keys[0] in ("storage", "environment") and keys[0] in spec:
            given[keys] = value or ""
        elif value is not None and look_up(redact_spec(spec), keys) == look_up(redact_spec(stored), keys):
            given[keys] = value
    if withheld | given != withheld:
        write_durably(files.withheld, [encode_withheld(withheld | given)])


def require_values(files: RunFolder, spec: Any, run: str) -> None:
    """Raise SecretsMissing if a run would execute with a hidden value. `run` is its name, or that of its chain."""
    missing = (keys for keys, value in load_withheld(files).items() if value is None and look_up(spec, keys))
    if needed := [_join(keys) for keys in missing if "tags" not in keys[:4]]:  # MLflow gets those hidden anyway
        raise SecretsMissing(run, ", ".join(needed))


def _iter_changes(value: Any, redacted: Any, keys: Keys = ()) -> Iterator[tuple[Keys, str]]:
    if isinstance(redacted, str) and value != redacted:
        yield keys, value
    elif isinstance(redacted, dict | list):
        for key, inner in redacted.items() if isinstance(redacted, dict) else enumerate(redacted):
            yield from _iter_changes(value[key], inner, (*keys, key))


def _join(keys: Keys) -> str:
    return ".".join(map(str, keys))
