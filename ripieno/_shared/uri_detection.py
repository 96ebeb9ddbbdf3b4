"""Detection of URIs that would be taken for relative paths: `Path("s3://bucket")` is inside a folder named `s3:`.

Messages show only the scheme, because credentials cannot be reliably removed from a malformed URI.
"""

import os
import re

# One slash is enough, since `Path` drops the second. One letter is a Windows drive.
_SCHEME = re.compile(r"\s*(?:([a-z][a-z0-9+_-]+):+[/\\]|(s3[an]?|gs|gcs|abfss?|hdfs)(?::|;?//))", re.IGNORECASE)
_SQLITE = re.compile(r"sqlite(\+\w+)?:///")

COPY_FIX = "Use a local or mounted path, and copy the files separately"
STATE_FIX = (
    "To keep runs in a bucket, set the spec's `storage` key; `ripieno restore RUN --storage URI` fetches one from there"
)


def describe_uri(path: str | os.PathLike[str], fix: str = COPY_FIX) -> str:
    """Return the rest of an error message if a local path is a URI, even a mistyped one, or else ""."""
    scheme = _find_scheme(os.fspath(path))
    fix = "Write the path without file://" if scheme == "file" else fix
    return scheme and f"must be a path, not a URI ({scheme}://…). {fix}"


def describe_model_uri(reference: str) -> str:
    """Like `describe_uri`, for a value that may also name a model in MLflow's registry."""
    if (scheme := _find_scheme(reference)) == "models":
        return ""
    return describe_uri(reference, "For a model on the Hub, write hf:OWNER/NAME" if scheme == "hf" else COPY_FIX)


def describe_mistyped_uri(location: str) -> str:
    """Like `describe_uri`, for a value that may also be a well-formed URI."""
    scheme = _find_scheme(location)
    if scheme and not location.startswith(f"{scheme}://"):
        return f"is a mistyped URI. Start it with exactly {scheme}:// (lowercase, two slashes)"
    return ""


def describe_database_uri(uri: str) -> str:
    """Like `describe_mistyped_uri`, for MLflow and SQLAlchemy, whose URIs may contain a path."""
    if sqlite := _SQLITE.match(uri):
        file = uri[sqlite.end() :].removeprefix("file:")
        why = describe_uri(file, "Use a local file or a server")
        return why and f"names a SQLite file, which {why}"
    return "" if uri.startswith("file:") else describe_mistyped_uri(uri)


def _find_scheme(text: str) -> str:
    found = _SCHEME.match(text)
    return (found[1] or found[2]).lower() if found else ""
