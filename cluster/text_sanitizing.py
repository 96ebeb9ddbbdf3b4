"""Sanitizing of untrusted text for storage, logs and terminals."""

import re

from ripieno.cluster.secret_redaction import hide_secrets

MAX_MESSAGE_CHARS = 1 << 14
"""Maximum length of an error message or traceback, so that the result carrying it can be delivered."""

MAX_REASON_CHARS = 1 << 10
"""Maximum length of a reason that comes from an untrusted peer or quotes its input."""

_UNSAFE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")


def sanitize_text(text: str, max_chars: int = MAX_MESSAGE_CHARS) -> str:
    """Hide secrets, truncate to `max_chars` characters, and escape surrogates, terminal controls and bidi overrides."""
    text = hide_secrets(text)
    cut = text if len(text) <= max_chars else f"{text[:max_chars]}… ({len(text):,} characters)"
    return _UNSAFE.sub(lambda found: found[0].encode("unicode_escape").decode(), cut)
