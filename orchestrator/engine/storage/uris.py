"""URI helpers: credential redaction, path joining and rejection where a path is needed."""

import re
from collections.abc import Mapping
from itertools import pairwise
from pathlib import Path

from ripieno._shared.uri_detection import COPY_FIX, STATE_FIX, describe_uri
from ripieno.cluster.secret_names import is_secret
from ripieno.cluster.text_sanitizing import HIDDEN, redact, redact_code
from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.errors import BadInput

_OPTION = re.compile(r"(--[\w.-]+)=(.*)", re.DOTALL)


def redact_credentials(text: str) -> str:
    """Remove the credentials from the URIs, options and variables in a string, and hide the run's secrets."""
    return redact(text)


def redact_source(name: str, content: bytes) -> bytes:
    """Like `redact_credentials` for a source file. In a Python file, only strings and comments change."""
    text = content.decode(errors="surrogateescape")
    return (redact_code if name.endswith(".py") else redact)(text).encode(errors="surrogateescape")


def redact_spec(value: Json, name: str = "") -> Json:
    """Hide the credentials in every string of a spec, and leave out the trials that a search inherits.

    Args:
        name: The key or option that the value belongs to.
    """
    if isinstance(value, Mapping) and name == "env_vars":  # a Ray job has no other place for its secrets
        return dict.fromkeys(value, HIDDEN)
    if isinstance(value, Mapping):
        return {key: redact_spec(inner, str(key)) for key, inner in value.items() if key != "inherited_trials"}
    if isinstance(value, list | tuple):
        return [redact_spec(inner, _name_argument(before, inner)) for before, inner in pairwise([None, *value])]
    if not isinstance(value, str):
        return value
    if is_secret(name, value):
        return HIDDEN
    option = _OPTION.fullmatch(value)  # its value may have spaces and quotes
    return f"{option[1]}={HIDDEN}" if option and is_secret(*option.groups()) else redact_credentials(value)


def _name_argument(before: Json, value: Json) -> str:
    """Return the option that an item of a command line is the value of, or ""."""
    is_option = isinstance(before, str) and before.startswith("-") and "=" not in before
    return str(before) if is_option and not str(value).startswith("--") else ""


def is_object_store(uri: str) -> bool:
    """Return whether a path or URI is outside this machine's file system."""
    return "://" in uri and not uri.startswith("file://")


def require_path(name: str, path: Path | str) -> Path:
    """Return the argument or variable `name` as a path. Raises BadInput if it is a URI."""
    if why := describe_uri(path, STATE_FIX if name == "state" else COPY_FIX):
        raise BadInput(f"{name} {why}.")
    return Path(path)


def join_uri(uri: str, *names: str) -> str:
    """Append names to a path or URI, keeping a URI's query at the end."""
    if "://" not in uri:
        return "/".join((uri, *names))
    base, mark, options = uri.partition("?")
    return "/".join((base.removesuffix("/"), *names)) + mark + options
