"""Decompression and decoding of text files."""

from __future__ import annotations

import codecs
import io
import re
from pathlib import Path

import pyarrow as pa

from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.tabular_files.path_resolution import COMPRESSIONS

BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
NOT_WINDOWS_1252 = re.compile(rb"[\x81\x8d\x8f\x90\x9d]|[\x80-\xff]{4}|[\xc2-\xc5][\x80-\x9f\xa1-\xbf]|\xe2\x80")
"""Unassigned bytes, whole words in a non-Latin script, and the UTF-8 forms of accents and typographic quotes."""

BLOCK_CHARACTERS = 1 << 20


def open_text(file: Path) -> io.TextIOWrapper:
    """Load a text file, which may be compressed, and return it as a seekable stream with untranslated line ends.

    The encoding is given by a byte order mark. Without one it is UTF-8 or, failing that, Windows-1252.

    Raises:
        DataInvalid: The file is unreadable, binary or in another encoding.
    """
    try:
        with pa.input_stream(file, COMPRESSIONS.get(file.suffix.lower())) as stream:
            content: bytes = stream.read()
    except (OSError, pa.ArrowException) as error:
        raise DataInvalid(str(file), f"cannot be read ({error})") from error
    return io.TextIOWrapper(io.BytesIO(content), _detect_encoding(content, file), newline="")


def _detect_encoding(content: bytes, file: Path) -> str:
    encoding = next((name for mark, name in BYTE_ORDER_MARKS.items() if content.startswith(mark)), "utf-8-sig")
    if encoding == "utf-8-sig" and b"\0" in content[:8]:
        problem = "is not a text file, or is UTF-16 without a byte order mark. Export it as text in UTF-8"
        raise DataInvalid(str(file), problem)
    try:
        text = io.TextIOWrapper(io.BytesIO(content), encoding)
        while text.read(BLOCK_CHARACTERS):
            pass
    except UnicodeError:
        if encoding != "utf-8-sig":
            raise DataInvalid(str(file), f"is not valid {encoding.upper()}. Save it as UTF-8") from None
    else:
        return encoding
    if not content.startswith(codecs.BOM_UTF8) and not NOT_WINDOWS_1252.search(content):
        return "cp1252"
    line = content.decode(errors="surrogateescape")
    number = len(re.split(r"\r\n?|\n", re.split("[\udc80-\udcff]", line, maxsplit=1)[0]))
    raise DataInvalid(str(file), f"line {number} is not UTF-8, and the file is not Windows-1252. Save it as UTF-8")
