"""A run's secrets: read from the user's shell, and handed to an engine in a file."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path

from ripieno.cluster.text_sanitizing import SECRETS_ENV
from ripieno.orchestrator.errors import BadInput

SECRETS_FILE_ENV = "RIPIENO_SECRETS_FILE"
"""Environment variable with the path of a JSON file whose key `secrets` holds the values by name."""

MIN_SECRET_CHARS = 4
"""Hiding a shorter value would garble logs, and show what it is."""


class SecretInvalid(BadInput):
    """A secret has no usable value. The arguments are its name and the problem."""

    def __str__(self) -> str:
        return f"environment.secrets: {self.args[0]} {self.args[1]}"


def read_secrets(names: Sequence[str], spec: str | bytes, values: Mapping[str, str] = os.environ) -> Mapping[str, str]:
    """Return the values of secrets. `spec` is JSON, and must not contain them. Raises SecretInvalid."""
    for name in names:
        if not (value := values.get(name, "").strip()):
            raise SecretInvalid(name, f"is not set in this shell. Set it first: export {name}=…")
        if len(value) < MIN_SECRET_CHARS or "\0" in value:
            raise SecretInvalid(name, f"needs at least {MIN_SECRET_CHARS} characters, or it cannot be hidden in logs.")
        if any(value in text for text in _list_values(json.loads(spec))):
            raise SecretInvalid(
                name,
                "has a value that also appears in the spec. Specs are stored in plain text, so remove the secret "
                "value from the spec.",
            )
    return {name: values[name] for name in names}


def _list_values(data: object) -> Sequence[str]:
    if isinstance(data, dict | list):
        return [text for inner in (data.values() if isinstance(data, dict) else data) for text in _list_values(inner)]
    return [data] if isinstance(data, str) else []


def load_secrets_file() -> None:
    """Move the secrets that a controller stored for this process into its environment, and hide them in its output."""
    if file := os.environ.pop(SECRETS_FILE_ENV, ""):
        from ripieno.cluster.log_streaming import redact_own_output

        secrets = json.loads(Path(file).read_bytes())["secrets"]
        os.environ.update({**secrets, SECRETS_ENV: ",".join(secrets)})
        redact_own_output()
