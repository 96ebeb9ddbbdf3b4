"""The secrets that a user has written into a spec, which are stored apart from it.

The run's spec, its journal, its queue entry and its backup have them hidden. The values are in the controller's file of
the submission or, without one, in the run's `withheld.json`. A restored run takes them from the spec that it is given.

The arguments of user code are not among them, because snapshots and models need those too; see `secret_rules`.
"""

from __future__ import annotations

import copy
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, TypeAlias

from ripieno.cluster.runtime_environment import is_confined
from ripieno.cluster.secret_names import is_credential
from ripieno.cluster.text_sanitizing import HIDDEN, list_named_secrets
from ripieno.orchestrator.engine.storage.run_folder import STAGE_NAME_PATTERN, RunFolder
from ripieno.orchestrator.engine.storage.safe_file_writes import private_files, read_file, write_durably
from ripieno.orchestrator.engine.storage.uris import redact_credentials, redact_spec
from ripieno.orchestrator.errors import BadInput, JournalDamaged

Keys: TypeAlias = tuple[str | int, ...]
Withheld: TypeAlias = Mapping[Keys, str | None]
"""The values by their place in the spec. None stands for one that is not on this machine."""

WITH_PRINTED_SECRETS = frozenset(("environment", "command", "search"))
HIDING_PREFIX = "RIPIENO_SECRET_"
MIN_UNIQUE_CHARS = 12
"""A shorter password, such as `postgres`, may also be an ordinary word of a log."""

_WITHHELD_KEY = re.compile(r"(then\.\d+\.)?(environment|tracking|storage|command|search\.command)(\.|$)")
_ARGUMENT_KEYS = frozenset(("model", "config", "run_config", "space", "enqueue"))


class SecretsMissing(BadInput):
    """A run cannot continue. The arguments are its name and the spec keys."""

    def __str__(self) -> str:
        run, keys = self.args
        return (
            f"the secrets in {keys} are stored apart from run {run}, and are not here. Submit it again, or resume it "
            f"with the spec or command that has them: ripieno run SPEC --name {run} --resume"
        )


def is_withheld(keys: Keys, value: str) -> bool:
    """Return whether a secret in this string of a spec would be stored apart."""
    return bool(_WITHHELD_KEY.match(_join(keys))) or ("://" in value and _ARGUMENT_KEYS.isdisjoint(keys))


def find_secrets(spec: Any) -> dict[Keys, str]:
    """Return the values of a dumped spec that are stored apart from it."""
    found = find_redacted(spec).items()
    return {keys: value for keys, value in found if isinstance(value, str) and is_withheld(keys, value)}


def find_redacted(spec: Any) -> dict[Keys, str]:
    """Return the values of a dumped spec that `redact_spec` hides or alters."""
    return dict(_iter_changes(spec, redact_spec(spec)))


def hide_values(spec: Any) -> Any:
    """Return a dumped spec as it is stored."""
    redacted = redact_spec(spec)
    return insert_values(spec, {keys: look_up(redacted, keys) for keys in find_secrets(spec)})


def make_hiding_variables(spec: Any) -> dict[str, str]:
    """Return variables with the secrets of a dumped spec's command and environment, so that logs can hide them."""
    values = []
    for keys, value in find_secrets({key: spec[key] for key in WITH_PRINTED_SECRETS if key in spec}).items():
        before = look_up(spec, (*keys[:-1], keys[-1] - 1)) if isinstance(keys[-1], int) else keys[-1]
        values += [value] if is_credential(str(before), value) else list_named_secrets(value)
    unique = sorted({value for value in values if len(value) >= MIN_UNIQUE_CHARS and "\0" not in value})
    return {f"{HIDING_PREFIX}{number}": value for number, value in enumerate(unique)}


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
    except LookupError, TypeError:
        return None
    return spec


def iter_strings(value: Any, keys: Keys = ()) -> Iterator[tuple[Keys, str]]:
    if isinstance(value, str):
        yield keys, value
    elif isinstance(value, Mapping | list):
        for key, inner in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from iter_strings(inner, (*keys, key))


def encode_withheld(values: Withheld) -> bytes:
    return json.dumps([*values.items()]).encode()


def load_withheld(files: RunFolder) -> dict[Keys, str | None]:
    """Return the values that a run's spec and journal lack. Raises JournalDamaged."""
    try:
        values = {tuple(keys): value for keys, value in json.loads(read_file(files.withheld))}
    except FileNotFoundError, NotADirectoryError:
        return {}
    except PermissionError:
        if is_confined():  # it only uses that run
            return {}
        raise
    except (ValueError, TypeError) as error:
        raise JournalDamaged(str(files.withheld), 0, f"this file cannot be parsed ({error}); restore the run") from None
    submitted = _load_submitted(files) if None in values.values() else {}
    return {keys: submitted.get(keys) if value is None else value for keys, value in values.items()}


@private_files()
def save_withheld(files: RunFolder, values: Withheld) -> None:
    """Store a run's values. Of those that its submission has, only the places are stored."""
    submitted = _load_submitted(files)
    own = {keys: None if value == submitted.get(keys) else value for keys, value in values.items()}
    write_durably(files.withheld, [encode_withheld(own)])


@private_files()
def save_spec(files: RunFolder, spec: Any) -> None:
    """Write a dumped spec into its run's folder, and its secrets apart."""
    write_durably(files.spec, [json.dumps(hide_values(spec), indent=2, ensure_ascii=False).encode(), b"\n"])
    if secrets := find_secrets(spec):
        save_withheld(files, secrets | load_withheld(files))


def load_spec(file: Path) -> Any:
    """Return the dumped spec in a run's folder, with the secrets that are known. Raises OSError or ValueError."""
    spec = json.loads(file.read_bytes())
    with suppress(OSError, JournalDamaged):  # a resume reports that
        return insert_values(spec, load_withheld(RunFolder(file.parent)))
    return spec


def insert_submitted(files: RunFolder, spec: Any) -> Any:
    """Return a dumped spec from a controller's queue with its secrets. Raises SecretsMissing."""
    if submitted := _load_submitted(files):
        return insert_values(spec, submitted)
    hidden = {keys: value.replace(HIDDEN, "value") for keys, value in iter_strings(spec) if HIDDEN in value}
    if needed := [_join(keys) for keys in find_secrets(insert_values(spec, hidden)) if keys in hidden]:
        raise SecretsMissing(files.run, ", ".join(needed))
    return spec


def _load_submitted(files: RunFolder) -> dict[Keys, str]:
    """Return the values that a run or its chain was submitted with, if this process may read them."""
    stage = STAGE_NAME_PATTERN.fullmatch(files.run)
    for run in (files.run, *([stage["chain"]] if stage else ())):
        with suppress(OSError, ValueError, LookupError, TypeError):
            submission = json.loads(RunFolder(files.state / run).submission.read_bytes())
            return {tuple(keys): value for keys, value in submission["withheld"]}
    return {}


def supply_values(files: RunFolder, stored: Any, spec: Any) -> None:
    """Give a run the secrets that it lacks from a dumped spec, where that otherwise agrees with the `stored` one.

    The storage's options and the environment may differ, and a variable that is no longer set becomes empty.
    """
    withheld, given = load_withheld(files), dict[Keys, str]()
    for keys, known in withheld.items():
        value = look_up(spec, keys)
        if not isinstance(value, str):
            if known is None and keys[0] in ("storage", "environment") and keys[0] in spec:
                given[keys] = ""
        elif keys == ("storage",):
            if known is None or is_same_storage(known, value):
                given[keys] = value
        elif keys[:2] == ("environment", "variables") or (
            known is None
            and (keys[0] == "environment" or look_up(redact_spec(spec), keys) == look_up(redact_spec(stored), keys))
        ):
            given[keys] = value
    if withheld | given != withheld:
        save_withheld(files, withheld | given)


def is_same_storage(first: str, second: str) -> bool:
    """Compare the locations without credentials and options, such as the endpoint, which differ between clusters."""
    return len({redact_credentials(uri).partition("?")[0].rstrip("/") for uri in (first, second)}) == 1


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
