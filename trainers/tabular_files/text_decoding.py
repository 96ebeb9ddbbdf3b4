"""Decompression and decoding of text files."""

from __future__ import annotations

import codecs
import io
import re
from contextlib import suppress
from pathlib import Path

import pyarrow as pa

from ripieno.trainers.errors import DataInvalid
from ripieno.trainers.tabular_files.path_resolution import COMPRESSIONS, ENCODING

FIX = 'Save the file as UTF-8, or name its encoding, such as encoding="cp1252" in Python or --encoding cp1252'


def open_text(file: Path, encoding: str = ENCODING) -> io.TextIOWrapper:
    """Return the result of `read_as_utf8` as a seekable stream with untranslated line ends."""
    content = io.BytesIO(read_as_utf8(file, encoding))  # a StringIO would take four times the memory
    return io.TextIOWrapper(content, "utf-8", newline="")


def read_as_utf8(file: Path, encoding: str = ENCODING) -> bytes:
    """Load a text file, which may be compressed, and return it in UTF-8 without a byte order mark.

    Raises:
        DataInvalid: The file is unreadable, binary or in another encoding, or the encoding is unknown.
    """
    try:
        with pa.input_stream(file, COMPRESSIONS.get(file.suffix.lower())) as stream:
            content: bytes = stream.read()
    except (OSError, pa.ArrowException) as error:
        raise DataInvalid(str(file), f"cannot be read ({error})") from error
    if encoding == ENCODING and b"\0" not in content:
        with suppress(pa.ArrowInvalid):  # much faster than decoding
            offsets = pa.array([0, len(content)]).buffers()[1]
            pa.LargeStringArray.from_buffers(1, offsets, pa.py_buffer(content)).validate(full=True)
            return content.removeprefix(codecs.BOM_UTF8)
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        line = len(re.split(r"\r\n?|\n", error.object[: error.start].decode(encoding)))
        raise DataInvalid(str(file), f"line {line} is not {encoding.upper().removesuffix('-SIG')}. {FIX}") from None
    except (LookupError, ValueError) as error:
        raise DataInvalid(str(file), f"cannot be read with the encoding {encoding!r} ({error}). {FIX}") from None
    if re.match(r"[^\r\n]*[\r\n]?\0", text):  # in UTF-16, the first line or its end has a zero byte
        raise DataInvalid(str(file), f"is not a text file in the encoding {encoding}. {FIX}")
    if encoding != ENCODING and _is_other_utf8_text(content, text):
        raise DataInvalid(str(file), f"is UTF-8, and would be misread as {encoding}. Use the encoding {ENCODING}")
    return text.encode()


def _is_other_utf8_text(content: bytes, text: str) -> bool:
    """Return whether `text` is a misreading of UTF-8. A code page accepts any bytes, but its words are not UTF-8."""
    try:
        return not content.isascii() and b"\0" not in content and content.decode(ENCODING) != text
    except UnicodeDecodeError:
        return False
