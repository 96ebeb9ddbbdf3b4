"""Recognition of a secret by the name of its option, variable or key."""

from __future__ import annotations

import re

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

MIN_VALUE_CHARS = 4

_WORD = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
_PLAIN_VALUE = re.compile(
    r"true|false|none|null|auto|\*+|\$.*|<.*>|\[.*\]|\{.*\}|\S*\.(?:json|ya?ml|pem|key|crt|txt)", re.IGNORECASE
)
"""A switch, a reference to a variable, a placeholder or special token, or the name of a file."""


def is_secret(name: str, value: str) -> bool:
    """Return whether a name such as `--hf_token`, `WANDB_API_KEY` or `db.password` marks its value as a secret."""
    if len(value) < MIN_VALUE_CHARS or _PLAIN_VALUE.fullmatch(value):
        return False
    before, last = ["", "", *map(str.lower, _WORD.findall(name))][-2:]
    if last in PLAIN_BEFORE:
        return before not in PLAIN_BEFORE[last] and (bool(before) or last != "key")
    return last in SECRET_WORDS or (before, last) in (("key", "id"), ("connection", "string"))
