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
_BYTE_ORDER_MARKS = {
    codecs.BOM_UTF32_LE: "UTF-32",
    codecs.BOM_UTF32_BE: "UTF-32",
    codecs.BOM_UTF16_LE: "UTF-16",
    codecs.BOM_UTF16_BE: "UTF-16",
}
_NON_LATIN_ENCODINGS = ["cp1251", "cp932", "gb18030", "cp949", "cp950", "cp1253", "cp1255", "cp1256", "cp874"]
_BLOCK_BYTES = 1 << 20  # that are read or decoded at once, to bound the extra memory
_HEAD_BYTES = 4096  # at the start of a file, which suffice to recognize UTF-16 and binary content
_MAX_SAMPLE_LINES = 200  # from which an encoding is guessed, to bound the time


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


def as_utf8(data: bytes, encoding: str | None, file_name: str, argument: str) -> tuple[bytes, str]:
    """Convert text to UTF-8 with `\\n` at the ends of its lines. Return it with the name of its original encoding.

    Without an `encoding` it is guessed, and bytes that do not fit the guess are replaced. Binary data are refused.
    """
    original_encoding = encoding or _guess_encoding(data)

    # Text that was recognized as UTF-8 needs no conversion.
    if encoding or original_encoding != "UTF-8":
        try:
            data = data.decode(original_encoding, "strict" if encoding else "replace").encode()
        except LookupError:
            expected = "a text encoding, such as utf-8 or cp1252"
            raise InputError("--encoding", got=repr(original_encoding), expected=expected) from None
        except ValueError as error:
            raise InputError(
                "--encoding", got=repr(original_encoding), expected=f"the encoding of {file_name} ({error})"
            ) from None

    if b"\0" in data:
        if _looks_binary(data):
            raise InputError(argument, got=f"{file_name}, which is no text", expected=EXPECTED_TABLE)
        data = data.replace(b"\0", b"")  # the padding of fixed-width exports

    if b"\r" in data:
        data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    data = data.removeprefix(codecs.BOM_UTF8)
    data = data.removesuffix(b"\x1a")  # the end-of-file mark of DOS
    return data, original_encoding


def _looks_binary(data: bytes) -> bool:
    """Return whether the data begin with nothing but zero bytes, or with more than 1% of control characters."""
    head = data[:_HEAD_BYTES].rstrip(b"\0")
    control_characters = re.findall(rb"[\x01-\x08\x0e-\x19]", head)
    return not head or len(control_characters) > len(head) / 100


def _guess_encoding(data: bytes) -> str:
    """Guess the encoding of a text: by its byte order mark, else UTF-16, UTF-8 or a legacy code page."""
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if data.startswith(mark):
            return encoding

    # In UTF-16 every ASCII character has a zero byte, always on the same side.
    head = data[:_HEAD_BYTES]
    even_zeros = head[0::2].count(0)
    odd_zeros = head[1::2].count(0)
    has_many_zeros = max(even_zeros, odd_zeros) > len(head) / 4
    are_on_one_side = min(even_zeros, odd_zeros) < max(even_zeros, odd_zeros) / 10
    if has_many_zeros and are_on_one_side:
        return "UTF-16-BE" if even_zeros > odd_zeros else "UTF-16-LE"

    if data.isascii() or _is_utf8(data):
        return "UTF-8"
    return _guess_code_page(data)


def _guess_code_page(data: bytes) -> str:
    """Guess the legacy encoding of a text from the first of its lines that are not ASCII.

    Western text is taken as cp1252. Other text goes to `charset_normalizer`, with Latin-1 as the fallback.
    """
    first_non_ascii = re.search(rb"[\x80-\xff]", data)
    position = first_non_ascii.start() if first_non_ascii else 0
    line_start = data.rfind(b"\n", 0, position) + 1
    lines = data[line_start : line_start + _BLOCK_BYTES].splitlines()
    non_ascii_lines = [line for line in lines if not line.isascii()]
    sample = b"\n".join(non_ascii_lines[:_MAX_SAMPLE_LINES])

    # Western text has single accents and signs among ASCII letters. Other scripts have four bytes in a row beyond
    # ASCII, or two-byte characters in a row.
    if not re.search(rb"[\x80-\xff]{4}|[\x81-\x9f][\x40-\xfc][\x81-\x9f]", sample):
        return "cp1252"

    from charset_normalizer import from_bytes

    best_match = from_bytes(sample, cp_isolation=_NON_LATIN_ENCODINGS).best()
    return "latin-1" if best_match is None else best_match.encoding


def _is_utf8(data: bytes) -> bool:
    """Return whether the data are valid UTF-8, without keeping a decoded copy."""
    decoder = codecs.getincrementaldecoder("utf-8")()
    try:
        for start in range(0, len(data), _BLOCK_BYTES):
            end = start + _BLOCK_BYTES
            decoder.decode(data[start:end], final=end >= len(data))
    except UnicodeDecodeError:
        return False
    return True
