"""Read the bytes of a table from a file or standard input, decompress them, and convert text to UTF-8."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import re
import sys
import zlib
from pathlib import Path
from typing import IO

from ..core.errors import InputError
from . import limits
from ._expansion import check_decompressed_size

__all__ = ["EXPECTED_TABLE", "as_utf8", "read_bytes"]

EXPECTED_TABLE = "a table: a text file such as .csv, a workbook, or a Parquet file"
"""What the table reader accepts, as its error messages say it."""

_OPENER_BY_MAGIC_NUMBER = {rb"\x1f\x8b": gzip.open, rb"BZh\d1AY": bz2.open, rb"\xfd7zXZ": lzma.open}
_USUAL_ENCODINGS = 'for files from Excel, cp1252 (Western), cp1250 (Central European), or utf-16 ("Unicode Text")'
_BLOCK_BYTES = 1 << 20  # that are read at once, to bound the extra memory
_HEAD_BYTES = 4096  # at the start of a file, which suffice to recognize binary content


def read_bytes(path: Path, argument: str) -> bytes:
    """Read a file, or standard input for `-`, and decompress gzip, bzip2 and xz. Errors call the file `argument`."""
    try:
        if str(path) == "-":
            if sys.stdin is None or sys.stdin.isatty():
                raise InputError(argument, got="- without a pipe", expected="a table on standard input")
            data = _read_stream(sys.stdin.buffer, path, argument)
        else:
            limits.check_size(argument, path, path.stat().st_size, limits.MAX_TABLE_BYTES, "bytes")
            with path.open("rb") as file:
                # The size of a named pipe is not known in advance.
                data = file.read() if path.is_file() else _read_stream(file, path, argument)
        return _decompress(data, path, argument)
    except (OSError, EOFError, lzma.LZMAError, zlib.error) as error:
        reason = getattr(error, "strerror", None) or error
        raise InputError(argument, got=path, expected=f"{EXPECTED_TABLE} ({reason})") from None


def _read_stream(stream: IO[bytes], path: Path, argument: str) -> bytes:
    """Read a stream of unknown length, and refuse it as soon as it exceeds the size limit."""
    content = io.BytesIO()
    while block := stream.read(_BLOCK_BYTES):
        limits.check_size(argument, path, content.tell() + len(block), limits.MAX_TABLE_BYTES, "bytes or more")
        content.write(block)
    return content.getvalue()


def _decompress(data: bytes, path: Path, argument: str) -> bytes:
    """Decompress the data if they are compressed, after checking how large they become."""
    for magic_number, open_compressed in _OPENER_BY_MAGIC_NUMBER.items():
        if re.match(magic_number, data):
            with open_compressed(io.BytesIO(data)) as stream:
                check_decompressed_size(stream, path, argument)
                stream.seek(0)
                return stream.read()
    return data


def as_utf8(data: bytes, encoding: str | None, file_name: str, argument: str) -> bytes:
    """Convert text from its `encoding`, by default UTF-8, to UTF-8 with `\\n` at the ends of its lines.

    A file with the byte order mark of UTF-8 is read as such, since one `encoding` serves all files of a command.

    **Raises:** `InputError` for bytes that are no text in that encoding.
    """
    if data.startswith(codecs.BOM_UTF8):
        encoding = None

    # `resume` and `certify` have no --encoding, so the advice includes another way.
    advice = f"Text must be saved as UTF-8, or needs --encoding: {_USUAL_ENCODINGS}"
    expected = f"{EXPECTED_TABLE}. {advice}"
    refusal = InputError(argument, got=f"{file_name}, which is no text in {encoding or 'UTF-8'}", expected=expected)
    try:
        is_marked_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        if is_marked_utf16 and not codecs.lookup(encoding or "utf-8").name.startswith(("utf-16", "utf-32")):
            raise refusal  # A code page would read the mark as letters.
        data = data.decode(encoding or "utf-8").encode()
    except LookupError:
        raise InputError("--encoding", got=repr(encoding), expected=f"a text encoding: {_USUAL_ENCODINGS}") from None
    except ValueError:
        raise refusal from None

    if b"\0" in data:
        if _looks_binary(data):
            raise refusal
        data = data.replace(b"\0", b"")  # the padding of fixed-width exports

    if b"\r" in data:
        data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    data = data.removeprefix(codecs.BOM_UTF8)
    return data.removesuffix(b"\x1a")  # the end-of-file mark of DOS


def _looks_binary(data: bytes) -> bool:
    """Return whether the data begin with nothing but zero bytes, or with control characters."""
    head = data[:_HEAD_BYTES].rstrip(b"\0")
    return not head or re.search(rb"[\x01-\x08\x0e-\x19]", head) is not None
