"""URI helpers: credential redaction, path joining and rejection where a path is needed."""

from collections.abc import Mapping
from pathlib import Path

from ripieno._shared.uri_detection import COPY_FIX, STATE_FIX, describe_uri
from ripieno.cluster.text_sanitizing import redact
from ripieno.orchestrator.engine.core.messages import Json
from ripieno.orchestrator.errors import BadInput


def redact_credentials(text: str) -> str:
    """Remove user names, passwords and keys from the URIs in a string, and hide the run's secrets."""
    return redact(text)


def redact_spec(value: Json) -> Json:
    """Apply `redact_credentials` to every string in a spec, and leave out the trials that a search inherits."""
    if isinstance(value, Mapping):
        return {name: redact_spec(inner) for name, inner in value.items() if name != "inherited_trials"}
    if isinstance(value, list | tuple):
        return [redact_spec(inner) for inner in value]
    return redact_credentials(value) if isinstance(value, str) else value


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
