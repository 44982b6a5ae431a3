"""Decodes the header blocks of a connection (HPACK, RFC 7541).

`hpack.Decoder` is several times slower, mostly because of the Huffman-coded values that change with
every call: the request id and the timeout. HPACK's Huffman code is canonical, like the codes in
DEFLATE, so this module uses zlib to decode it. The tables come from `hpack`, and the tests compare
the two decoders. If the extension module is available, it decodes most blocks.
"""

import zlib
from typing import Final

from hpack import HPACKError
from hpack.huffman_constants import REQUEST_CODES_LENGTH
from hpack.huffman_table import decode_huffman
from hpack.table import HeaderTable

from dledger_py import native
from dledger_py.grpc.frames import HEADER_BYTES_MAX, ErrorCode, Http2Error

TABLE_BYTES_MAX: Final = 4096  # the protocol's default
FIELD_BYTES: Final = 32  # the protocol's overhead per field, added to its name and value

_STATIC: Final = [
    (name.decode(), value.decode(), FIELD_BYTES + len(name) + len(value))
    for name, value in HeaderTable.STATIC_TABLE
]


class HeaderDecoder:
    """A stateful HPACK decoder, which must see every header block of its connection in order."""

    def __init__(self) -> None:
        self._table = _STATIC.copy()  # Dynamic entries follow, newest first.
        self._table_bytes = 0
        self._table_bytes_max = TABLE_BYTES_MAX

    def decode(self, block: bytes) -> tuple[dict[str, str], int]:
        """Return the headers and their total size. If a name is repeated, its last value is used.

        **Raises** Http2Error if the block is malformed or the headers are too large.
        """
        if (compiled := native.compiled) and (
            result := compiled.decode_headers(
                block, self._table, self._table_bytes, self._table_bytes_max, _HUFFMAN_CODE
            )
        ):
            decoded, decoded_bytes, self._table_bytes = result
            return decoded, decoded_bytes
        fields: dict[str, str] = {}
        table, end = self._table, len(block)
        position = total = 0
        try:
            while position < end and total <= HEADER_BYTES_MAX:
                first_byte = block[position]
                if 0x80 < first_byte < 0xFF:  # a one-byte index
                    name, value, size = table[first_byte - 0x81]
                    position += 1
                elif first_byte & 0xE0 != 0x20:
                    (name, value, size), position = self._read_field(block, position)
                elif fields:
                    raise ValueError("a table size update follows a field")
                else:
                    position = self._read_table_size(block, position)
                    continue
                fields[name] = value
                total += size
        except (IndexError, ValueError, HPACKError) as error:
            raise Http2Error(
                "the header block is malformed", ErrorCode.COMPRESSION_ERROR
            ) from error
        if total > HEADER_BYTES_MAX:
            raise Http2Error("the header list is too large", ErrorCode.COMPRESSION_ERROR)
        return fields, total

    def _read_field(self, block: bytes, position: int) -> tuple[tuple[str, str, int], int]:
        is_indexed, adds_to_table = block[position] & 0x80, block[position] & 0x40
        index, position = _read_integer(
            block, position, 0x7F if is_indexed else 0x3F if adds_to_table else 0x0F
        )
        if is_indexed:
            if not index:
                raise ValueError("index 0 is invalid")
            return self._table[index - 1], position
        if index:
            name = self._table[index - 1][0]
        else:
            raw, position = _read_string(block, position)
            name = raw.decode("latin-1")  # Latin-1 preserves the length.
        raw, position = _read_string(block, position)
        field = name, raw.decode("utf-8", "replace"), FIELD_BYTES + len(name) + len(raw)
        if adds_to_table:
            self._table.insert(len(_STATIC), field)
            self._table_bytes += field[2]
            self._evict()
        return field, position

    def _read_table_size(self, block: bytes, position: int) -> int:
        self._table_bytes_max, position = _read_integer(block, position, 0x1F)
        if self._table_bytes_max > TABLE_BYTES_MAX:
            raise ValueError("the table size is too large")
        self._evict()
        return position

    def _evict(self) -> None:
        while self._table_bytes > self._table_bytes_max:
            self._table_bytes -= self._table.pop()[2]


def _read_integer(block: bytes, position: int, mask: int) -> tuple[int, int]:
    value = block[position] & mask
    if value < mask:
        return value, position + 1
    for shift in (0, 7, 14, 21, 28):
        position += 1
        value += (block[position] & 0x7F) << shift
        if block[position] < 0x80:
            return value, position + 1
    raise ValueError("an integer is too long")


def _read_string(block: bytes, position: int) -> tuple[bytes, int]:
    length, start = _read_integer(block, position, 0x7F)
    raw = block[start : start + length]
    if len(raw) < length:
        raise ValueError("a string is truncated")
    return _inflate(raw) if block[position] & 0x80 else raw, start + length


def _inflate(encoded: bytes) -> bytes:
    """Decode a Huffman-coded string with zlib, falling back to `hpack` for rare characters.

    DEFLATE supports codes of up to 15 bits, which cover all printable ASCII except the backslash.
    HPACK's padding and all its longer codes start with a run of 1-bits. This module defines a run
    of 15 such bits as the end-of-block code, which makes zlib stop decoding.
    """
    text = _INFLATER.copy().decompress(encoded.translate(_REVERSED_BITS) + b"\xff\xff")
    padding_bits = 8 * len(encoded) - sum(text.translate(_CODE_BITS))
    return text if 0 <= padding_bits < 8 else decode_huffman(encoded)


def _deflate_header() -> bytes:
    """Build a byte-aligned DEFLATE block header with HPACK's codes (RFC 1951, section 3.2.7)."""
    bits = [
        "0" + "10" + "0000000",  # an empty block, for alignment
        "1" + "01",  # the final block, with dynamic Huffman codes
        "00000" + "10000" + "1111",  # 257 literals, 2 distances, 19 code length codes
        "000" * 3 + "001" * 16,  # no repeat codes, and four bits per length
        *(f"{length:04b}" for length in (*_CODE_BITS, 15, 1, 1)),
    ]
    bit_string = "".join(bits)
    return int(bit_string, 2).to_bytes(len(bit_string) // 8).translate(_REVERSED_BITS)


_CODE_BITS: Final = bytes(bits if bits <= 15 else 0 for bits in REQUEST_CODES_LENGTH[:256])
_HUFFMAN_CODE: Final = bytes(
    [
        *(_CODE_BITS.count(bits) for bits in range(1, 16)),
        *sorted(filter(_CODE_BITS.__getitem__, range(256)), key=_CODE_BITS.__getitem__),
    ]
)
"""For the compiled decoder: the number of codes of 1 to 15 bits, then their symbols in order."""
_REVERSED_BITS: Final = bytes(int(f"{byte:08b}"[::-1], 2) for byte in range(256))
_INFLATER: Final = zlib.decompressobj(wbits=-9)
_INFLATER.decompress(_deflate_header())
