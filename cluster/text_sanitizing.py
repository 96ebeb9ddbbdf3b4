"""Cleaning of text for storage, logs and terminals: removal of control characters and of secrets."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from functools import lru_cache
from urllib.parse import quote, quote_plus, unquote

from ripieno.cluster.secret_names import ISSUED_TOKEN, MIN_CREDENTIAL_CHARS, is_credential, is_secret

SECRETS_ENV = "RIPIENO_SECRETS"
"""Environment variable with the comma-separated names of the variables that hold secrets."""

HIDDEN = "***"
MIN_SECRET_LINE_CHARS = 6
"""Shorter lines of a multi-line secret, such as a brace, are not hidden on their own."""

_USER_INFO = re.compile(r"(?<=://)(?:[^/?\s]*@|[^/?\s:@\[]+:(?!\d+[/?])[^\s@]{1,200}@)")
_PARAMETER = re.compile(r"(?<=[?&;])([\w.%-]{1,64})=")
_VALUE = re.compile(r'[^&\s"]+')
_SECRET_NAME = re.compile(
    r"(pass|passw(or)?d|passphrase|pwd|secret|token|sig|signature|key|key_?id|credentials?|auth|authorization|sas"
    r"|odbc_connect|connection_?string|dsn)\d?$",
    re.IGNORECASE,
)
_NAMED_VALUE = re.compile(
    r"""(?<![\w.-])(?=
        (?P<name>[\w.+-]{1,80}+)
        (?:=|["']:\ (?=["'])|(?P<space>[ ]))
        (?:(?P<quote>["'])(?P<quoted>[^"'\\\n]{1,4096}+)(?P=quote)|(?P<bare>[^\s"'\\;&|,()-][^\s"'\\;&|()]{0,4096}+))
    )""",
    re.VERBOSE,
)
"""`name=value`, `"name": "value"` or `name value`. It consumes nothing, so a value may be the next match's name."""

_NAMED_LITERAL = re.compile(
    r"""(?:
        (?:getenv|putenv|get|setdefault|add_argument|option)\(\s*["'](?P<argument>[\w.-]{1,80}+)["'],
            (?:[^()]{0,200}?default\s*=)?
        | ["'](?P<key>[\w.-]{1,80}+)["']\s*(?::|\]\s*=)
        | (?<![\w-])(?P<name>\w{1,80}+)(?:[ ]*:[\w\[\]|. ]{1,40}+)?[ ]*:?=
    )
    [\s(]{0,80}+[rbuf]{0,2}(?P<quote>\"{3}|'{3}|["'])(?P<value>[^"'\n]{1,4096}+)(?P=quote)""",
    re.VERBOSE,
)
"""A string that Python code gives to a variable, a parameter or a key, or as the default of a variable or an option."""

_PASSWORD = re.compile(r"://[^/?\s:@\[\"']*:(?!\d+[/?])([^\s@\"']{1,200})@")
_TEMPLATE = re.compile(r"[$<{%*']")

MAX_MESSAGE_CHARS = 1 << 14
"""Maximum length of an error message or traceback, so that the result carrying it can be delivered."""

MAX_REASON_CHARS = 1 << 10
"""Maximum length of a reason that comes from an untrusted peer or quotes its input."""

_UNSAFE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
_COLOR = re.compile(r"\x1b\[[0-9;]*m")
_LINE_BREAKS_AND_TABS = re.compile("[\t\n\u2028\u2029]")


def redact(text: str) -> str:
    """Hide the run's secrets, the credentials in URIs, and the values whose names mark them as secrets."""
    return _hide_named_values(_hide_unnamed(text))


def redact_code(text: str) -> str:
    """Like `redact` for Python code, where only a string can be a secret: `token=token` must stay as it is."""
    for secret in sorted(list_code_secrets(text), key=len, reverse=True):
        text = text.replace(secret, HIDDEN)
    return _hide_unnamed(text)


def list_code_secrets(text: str) -> set[str]:
    """Return the secrets that Python code has in its strings and comments."""
    named = (
        (found["argument"] or found["key"] or found["name"], found["value"]) for found in _NAMED_LITERAL.finditer(text)
    )
    options = ((found["name"], found["bare"]) for found in _NAMED_VALUE.finditer(text) if found["name"][:2] == "--")
    pairs = (*named, *((name, value) for name, value in options if value and not value.isidentifier()))
    return {value for name, value in pairs if is_credential(name, value)} | {*ISSUED_TOKEN.findall(text)}


def list_named_secrets(text: str) -> list[str]:
    """Return the values in a command line or a script that are secrets beyond reasonable doubt."""
    pairs = ((found["name"], found["quoted"] or found["bare"]) for found in _iter_pairs(text))
    return [*(value for name, value in pairs if is_credential(name, value)), *ISSUED_TOKEN.findall(text)]


def list_uri_secrets(text: str) -> list[str]:
    """Return the passwords and the secret parameters of the URIs in a text."""
    values = _PASSWORD.findall(text)
    for found in _PARAMETER.finditer(text) if "://" in text else ():
        if _SECRET_NAME.search(unquote(found[1])) and (value := _VALUE.match(text, found.end())):
            values += [value[0]] if len(value[0]) >= MIN_CREDENTIAL_CHARS else []
    return [value for value in values if not _TEMPLATE.match(value)]


def _hide_unnamed(text: str) -> str:
    return ISSUED_TOKEN.sub(HIDDEN, _hide_parameters(_USER_INFO.sub("", hide_secrets(text))))


def hide_secrets(text: str) -> str:
    """Hide the values of the variables that `SECRETS_ENV` names, also where they are escaped or quoted."""
    names = os.environ.get(SECRETS_ENV, "").split(",")
    secrets = tuple(value for name in names if name and (value := os.environ.get(name, "").strip()))
    return _compile_secrets(secrets).sub(HIDDEN, text) if secrets else text


@lru_cache(maxsize=4)
def _compile_secrets(secrets: tuple[str, ...]) -> re.Pattern[str]:
    forms = set(secrets)
    for secret in secrets:
        raw = os.fsencode(secret)
        forms |= {repr(secret)[1:-1], json.dumps(secret)[1:-1], quote(raw, safe=""), quote_plus(raw)}
        forms |= {line.strip() for line in secret.splitlines() if len(line.strip()) >= MIN_SECRET_LINE_CHARS}
    return re.compile("|".join(map(re.escape, sorted(forms, key=len, reverse=True))))


def _hide_parameters(text: str) -> str:
    pieces, start = [], 0
    for found in _PARAMETER.finditer(text):
        is_secret = found.start() >= start and _SECRET_NAME.search(unquote(found[1]))
        if is_secret and (value := _VALUE.match(text, found.end())):
            pieces += [text[start : found.end()], HIDDEN]
            start = value.end()
    return "".join([*pieces, text[start:]])


def _hide_named_values(text: str) -> str:
    pieces, start = [], 0
    for found in _iter_pairs(text):
        group = "quoted" if found["quote"] else "bare"
        if found.start() >= start and is_secret(found["name"], found[group]):
            pieces += [text[start : found.start(group)], HIDDEN]
            start = found.end(group)
    return "".join([*pieces, text[start:]])


def _iter_pairs(text: str) -> Iterator[re.Match[str]]:
    return (found for found in _NAMED_VALUE.finditer(text) if not found["space"] or found["name"].startswith("--"))


def sanitize_text(text: str, max_chars: int = MAX_MESSAGE_CHARS) -> str:
    """Hide secrets, truncate to `max_chars` characters, and escape surrogates, terminal controls and bidi overrides."""
    text = hide_secrets(text)
    cut = text if len(text) <= max_chars else f"{text[:max_chars]}… ({len(text):,} characters)"
    return _UNSAFE.sub(_escape_match, cut)


def remove_colors(text: str) -> str:
    """Remove a program's color codes, which `sanitize_text` would show as escapes."""
    return _COLOR.sub("", text)


def sanitize_cell(text: str) -> str:
    """Sanitize a name for one row of a table: line breaks and tabs are escaped too."""
    return _LINE_BREAKS_AND_TABS.sub(_escape_match, sanitize_text(text))


def _escape_match(found: re.Match[str]) -> str:
    return found[0].encode("unicode_escape").decode()
