"""Find out in little memory how large a compressed table becomes, so that it can be refused before it is expanded."""

from __future__ import annotations

import io
import re
import zipfile
from collections.abc import Iterator
from typing import IO, TYPE_CHECKING
from xml.parsers import expat

import numpy as np

from ..core.errors import InputError
from . import limits
from .arrow import compute as pc
from .arrow import pa

if TYPE_CHECKING:
    from pyarrow.parquet import ColumnChunkMetaData, ColumnSchema, FileMetaData

__all__ = ["check_decompressed_size", "check_parquet_size", "check_table_size", "check_workbook_size"]

# These sizes bound the memory that a check takes.
_BLOCK_BYTES = 1 << 22
_BATCH_BYTES = 1 << 26  # of text that is decoded at once
_BATCH_ROWS = 1 << 16

_MAX_HARMLESS_STRING = 1000  # bytes; a shared string of Excel up to this length expands a cell's XML 30 times at most
_ZIP_ENCRYPTED_FLAG = 1  # the flag of a member of a ZIP archive


def check_table_size(argument: str, file_name: object, rows: int, columns: int) -> None:
    """Refuse a table with too many columns or cells."""
    limits.check_size(argument, file_name, columns, limits.MAX_COLUMNS, "columns")
    limits.check_size(argument, file_name, rows * columns, limits.MAX_CELLS, "cells")


def _read_blocks(stream: IO[bytes] | io.BufferedIOBase) -> Iterator[bytes]:
    return iter(lambda: stream.read(_BLOCK_BYTES), b"")


def check_decompressed_size(stream: IO[bytes] | io.BufferedIOBase, file_name: object, argument: str) -> None:
    """Read a decompressing stream to its end, and refuse it as soon as it has too many bytes or cells."""
    size = 0
    counts = dict.fromkeys((b"\n", b",", b";", b"\t"), 0)
    for block in _read_blocks(stream):
        size += len(block)
        limits.check_size(argument, file_name, size, limits.MAX_TABLE_BYTES, "bytes or more")

        for character in counts:
            counts[character] += block.count(character)
        # A line has one cell more than delimiters. Commas may be decimal marks, unless they are the only candidate.
        delimiter_count = max(counts[b";"], counts[b"\t"]) or counts[b","]
        limits.check_size(argument, file_name, counts[b"\n"] + delimiter_count, limits.MAX_CELLS, "cells or more")


# ---- Parquet -----------------------------------------------------------------------------------------


def check_parquet_size(data: bytes, metadata: FileMetaData, file_name: str, argument: str) -> None:
    """Refuse a Parquet file with too many cells or bytes, also counting the text that its dictionaries stand for.

    `data` is the file's content. The `InputError` is raised for `argument`, and shows the name `file_name`.
    """
    check_table_size(argument, file_name, metadata.num_rows, metadata.num_columns)
    row_groups = [metadata.row_group(index) for index in range(metadata.num_row_groups)]
    chunks_by_column = [[group.column(index) for group in row_groups] for index in range(metadata.num_columns)]
    all_chunks = [chunk for chunks in chunks_by_column for chunk in chunks]

    value_count = sum(chunk.num_values for chunk in all_chunks)  # a cell with a list has several values
    limits.check_size(argument, file_name, value_count, limits.MAX_CELLS, "cells")
    encoded_size = sum(chunk.total_uncompressed_size for chunk in all_chunks)
    limits.check_size(argument, file_name, encoded_size, limits.MAX_TABLE_BYTES, "bytes")

    # A dictionary can repeat a long text many times, so add up the decoded text until it exceeds the limit.
    text_size = 0
    for index, chunks in enumerate(chunks_by_column):
        for size in _measure_text(data, metadata.schema.column(index), chunks):
            text_size += size
            limits.check_size(argument, file_name, text_size, limits.MAX_TABLE_BYTES, "bytes or more")


def _measure_text(data: bytes, schema: ColumnSchema, chunks: list[ColumnChunkMetaData]) -> Iterator[int]:
    """Yield sizes in bytes whose sum bounds the decoded text of one column of a Parquet file."""
    if schema.physical_type == "FIXED_LEN_BYTE_ARRAY":
        yield schema.length * sum(chunk.num_values for chunk in chunks)
    elif schema.physical_type == "BYTE_ARRAY":
        # No text is longer than its chunk. Only where that bound is too large are the lengths summed.
        bound = sum(chunk.num_values * chunk.total_uncompressed_size for chunk in chunks)
        if bound <= _BATCH_BYTES:
            yield bound
        else:
            yield from _measure_text_in_batches(data, schema.path, chunks)


def _measure_text_in_batches(data: bytes, column_path: str, chunks: list[ColumnChunkMetaData]) -> Iterator[int]:
    """Yield byte counts that add up to the size of the text in one column of a Parquet file.

    The column is read in batches, and each array of text in a batch gives one count. Dictionaries are not decoded.
    """
    from pyarrow import parquet

    # Text in a delta encoding cannot be read as a dictionary. It must be decoded, so the batches must be small. One row
    # cannot be larger than its whole chunk, so this many rows stay within `_BATCH_BYTES`.
    is_delta_encoded = any("DELTA" in encoding for chunk in chunks for encoding in chunk.encodings)
    if is_delta_encoded:
        batch_rows = max(1, _BATCH_BYTES // max(chunk.total_uncompressed_size for chunk in chunks))
        parquet_file = parquet.ParquetFile(pa.BufferReader(data))
    else:
        batch_rows = _BATCH_ROWS
        parquet_file = parquet.ParquetFile(pa.BufferReader(data), read_dictionary=[column_path])

    for batch in parquet_file.iter_batches(batch_rows, columns=[column_path], use_threads=False):
        # Walk down through records and lists to the arrays of text. A dictionary's text counts once for each use.
        pending_arrays = list(batch.columns)
        while pending_arrays:
            array = pending_arrays.pop(0)
            if pa.types.is_dictionary(array.type):
                lengths = pc.take(pc.binary_length(array.dictionary), array.indices)
                yield pc.sum(lengths).as_py() or 0
            elif pa.types.is_struct(array.type):
                pending_arrays += array.flatten()  # one array for each field of the record
            elif pa.types.is_nested(array.type):
                pending_arrays.append(array.values)
            else:
                yield array.nbytes


# ---- workbooks ---------------------------------------------------------------------------------------


def check_workbook_size(data: bytes, file_name: str, argument: str) -> None:
    """Refuse a workbook that unpacks to too much, repeats too much, or whose cells lie too far apart.

    `data` is the workbook's ZIP archive, of Excel or OpenDocument. The `InputError` is raised for `argument`, and shows
    the name `file_name`.
    """
    with zipfile.ZipFile(io.BytesIO(data)) as archive:
        unpacked_size = sum(member.file_size for member in archive.infolist())
        limits.check_size(argument, file_name, unpacked_size, limits.MAX_TABLE_BYTES, "bytes")
        members = {
            member.filename: member for member in archive.infolist() if not member.flag_bits & _ZIP_ENCRYPTED_FLAG
        }

        # Excel stores each text once, and its cells refer to it by an index.
        string_lengths = np.zeros(0, np.int64)
        if "xl/sharedStrings.xml" in members:
            with archive.open(members["xl/sharedStrings.xml"]) as stream:
                string_lengths = _measure_shared_strings(stream)

        # Excel has one file for each sheet, and OpenDocument one for all.
        for name, member in members.items():
            if re.fullmatch(r"xl/worksheets/[^/]+\.xml", name):
                with archive.open(member) as stream:
                    _check_excel_sheet(stream, string_lengths, file_name, argument)
            elif name == "content.xml":
                with archive.open(member) as stream:
                    _OpenDocumentCheck(file_name, argument).run(stream)


def _measure_shared_strings(stream: IO[bytes]) -> np.ndarray:
    """Estimate the length of each of Excel's shared strings by the length of its XML element."""
    element_ends = [0]
    position = 0
    for block in _read_blocks(stream):
        element_ends += [position + match.end() for match in re.finditer(rb"</(?:\w+:)?si>", block)]
        position += len(block)
    return np.diff([*element_ends, position])


def _check_excel_sheet(stream: IO[bytes], string_lengths: np.ndarray, file_name: str, argument: str) -> None:
    """Refuse an Excel sheet whose filled cells span too large a rectangle, or refer to too much shared text.

    `stream` gives the sheet's XML, and `string_lengths` has the length of each shared string.
    """
    row_count = 0
    column_count = 0
    text_size = 0
    has_long_strings = string_lengths.max(initial=0) > _MAX_HARMLESS_STRING
    for block in _read_blocks(stream):
        addresses = re.findall(rb'c r="([A-Z]{1,3})(\d{1,10})"[^>/]*>', block)  # of filled cells, such as AB12
        if addresses:
            column_letters = {letters for letters, _ in addresses}
            _, last_row = addresses[-1]
            column_count = max(column_count, *map(_decode_column_letters, column_letters))
            row_count = max(row_count, int(last_row))

        # A cell of the type "s" holds the index of a shared string. Short strings cannot expand the sheet much.
        string_indices = re.findall(rb't="s"[^>]*><v>(\d{1,10})<', block) if has_long_strings else []
        if string_indices:
            text_size += int(string_lengths.take(list(map(int, string_indices)), mode="clip").sum())

    check_table_size(argument, file_name, row_count, column_count)
    limits.check_size(argument, file_name, text_size, limits.MAX_TABLE_BYTES, "bytes")


def _decode_column_letters(letters: bytes) -> int:
    """Return the number of a spreadsheet's column: 1 for A, 27 for AA."""
    number = 0
    for letter in letters:
        number = 26 * number + letter - ord("A") + 1
    return number


class _OpenDocumentCheck:
    """Counts the cells and the text of an ODS file, in which one row or cell may stand for a million equal ones."""

    def __init__(self, file_name: str, argument: str):
        self.file = file_name
        self.argument = argument
        self.row = 0
        self.column = 0
        self.filled_width = 0
        self.text_size = 0
        self.row_repeats = 1
        self.cell_repeats = 1

    def run(self, stream: IO[bytes]) -> None:
        """Parse the XML, and raise an `InputError` as soon as it exceeds a limit."""
        parser = expat.ParserCreate()
        parser.StartElementHandler = self._enter_element
        parser.CharacterDataHandler = lambda text: self._add_text(len(text))
        try:
            parser.ParseFile(stream)
        except InputError:
            raise
        except (expat.ExpatError, ValueError, LookupError) as error:
            raise zipfile.BadZipFile(f"content.xml: {error}") from None

    def _enter_element(self, tag: str, attributes: dict[str, str]) -> None:
        """Advance the current row and column by an XML element and its repetitions, and check the size so far.

        The element is from an OpenDocument spreadsheet, where one row or cell may stand for many equal ones. Raise
        `InputError` as soon as the cells or their text exceed a limit.
        """
        if tag == "table:table":
            self.row = 0
            self.filled_width = 0
        elif tag == "table:table-row":
            self.row_repeats = int(attributes.get("table:number-rows-repeated", 1))
            self.row += self.row_repeats
            self.column = 0
        elif tag in ("table:table-cell", "table:covered-table-cell"):
            self.cell_repeats = int(attributes.get("table:number-columns-repeated", 1))
            self.column += self.cell_repeats
            has_value = any(name.startswith("office:") for name in attributes)
            if has_value:  # empty cells after the last filled one cost nothing
                self.filled_width = max(self.filled_width, self.column)
                check_table_size(self.argument, self.file, self.row, self.filled_width)
                self._add_text(len(attributes.get("office:string-value", "")))
        elif tag == "text:s":  # a run of spaces
            self._add_text(int(attributes.get("text:c", 1)))

    def _add_text(self, length: int) -> None:
        self.text_size += length * self.row_repeats * self.cell_repeats
        limits.check_size(self.argument, self.file, self.text_size, limits.MAX_TABLE_BYTES, "bytes or more")
