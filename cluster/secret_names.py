"""Recognition of a secret by the name of its option, variable or key."""

from __future__ import annotations

import re

from ripieno._shared.secret_references import REFERENCE

SECRET_WORDS = frozenset(
    ("password", "passwd", "passphrase", "secret", "credential", "credentials", "apikey", "authorization", "dsn")
)

PLAIN_BEFORE = {
    "token": frozenset(
        [
            "bos",
            "class",
            "cls",
            "decoder",
            "end",
            "eod",
            "eos",
            "eot",
            "first",
            "image",
            "last",
            "mask",
            "max",
            "min",
            "new",
            "next",
            "num",
            "pad",
            "padding",
            "per",
            "sep",
            "special",
            "start",
            "stop",
            "unk",
        ]
    ),
    "key": frozenset(
        [
            "answer",
            "audio",
            "cache",
            "column",
            "config",
            "data",
            "dataset",
            "field",
            "group",
            "id",
            "image",
            "index",
            "input",
            "json",
            "label",
            "loss",
            "metric",
            "model",
            "monitor",
            "output",
            "partition",
            "primary",
            "prompt",
            "question",
            "response",
            "reward",
            "sort",
            "split",
            "state",
            "target",
            "task",
            "text",
        ]
    ),
}
"""Names with these last words are secrets, unless the word before says that they are a model's or a dataset's."""

SECRET_BEFORE = frozenset(
    ("access", "account", "api", "auth", "bearer", "github", "hf", "hub", "private", "refresh", "secret", "wandb")
)
"""After these words, `token` and `key` can only be secrets."""

MIN_VALUE_CHARS, MIN_CREDENTIAL_CHARS = 4, 8

ISSUED_TOKEN = re.compile(
    r"\b(?:hf_[A-Za-z0-9]{30,}|gh[pousr]_[A-Za-z0-9]{30,}|github_pat_\w{40,}|glpat-[\w-]{20,}|sk-(?=[a-z-]*[A-Z0-9])[\w-]{32,})"
)
"""A token of Hugging Face, GitHub, GitLab or a model's API, which needs no name to be recognized."""

_RANDOM = re.compile(r"(?=.*\d.*\d)(?=.*[A-Za-z0-9+/]{12})[\w+/=.-]{16,}")
_NO_CREDENTIAL = re.compile(r"[/~.].*|.*://.*|[A-Z]+(?:_[A-Z]+)+|.*(?:\{\w*\}|%s).*")
"""A path, a URI, the name of a variable, or a template."""

_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
_PLAIN_VALUE = re.compile(
    r"true|false|none|null|auto|\*+|\$.*|<.*>|\[.*\]|\{.*\}|\S*\.(?:json|ya?ml|pem|key|crt|txt)", re.IGNORECASE
)
"""A switch, a reference to a variable, a placeholder or special token, or the name of a file."""


def is_secret(name: str, value: str) -> bool:
    """Return whether a name such as `--hf_token`, `WANDB_API_KEY` or `db.password` marks its value as a secret."""
    if len(value) < MIN_VALUE_CHARS or _PLAIN_VALUE.fullmatch(value) or REFERENCE.fullmatch(value):
        return False
    before, last = _split_name(name)
    if last in PLAIN_BEFORE:
        return before not in PLAIN_BEFORE[last] and (bool(before) or last != "key")
    return last in SECRET_WORDS or (before, last) in (("key", "id"), ("connection", "string"))


def is_credential(name: str, value: str) -> bool:
    """Like `is_secret`, but beyond reasonable doubt: `caption_key="caption"` is not one, though logs hide it."""
    if ISSUED_TOKEN.search(value):
        return True
    if len(value) < MIN_CREDENTIAL_CHARS or not is_secret(name, value) or _NO_CREDENTIAL.fullmatch(value):
        return False
    before, last = _split_name(name)
    if last in PLAIN_BEFORE and before not in SECRET_BEFORE:
        return _RANDOM.fullmatch(value) is not None
    return " " not in value or last in ("passphrase", "authorization")


def _split_name(name: str) -> tuple[str, str]:
    """Return the last two words."""
    before, last = ["", "", *map(str.lower, _WORD.findall(name))][-2:]
    return before, last
