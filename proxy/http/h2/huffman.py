"""Decoding of HPACK's Huffman code (RFC 7541, section 5.2 and appendix B).

Letters, digits and common punctuation have codes of up to eight bits, so the next eight bits of input determine the
symbol. Longer codes are rare, and are found by binary search.
"""

from bisect import bisect_right
from itertools import accumulate
from typing import Final

from librt.strings import BytesWriter, read_i32_be
from mypy_extensions import i64, u8

from proxy.http.h2.errors import compression_error
from proxy.http.h2.hpack_tables import CODE_LENGTHS

_LONGEST: Final = 30
"""Bits of the longest code."""
_LONGEST_MASK: Final = (1 << _LONGEST) - 1
_END_OF_STRING: Final = 256
_PADDING: Final = b"\xff" * 8
"""Appended to the input, so that a read never passes its end. Valid padding consists of ones, too."""
_SORTED_SYMBOLS: Final = sorted(range(len(CODE_LENGTHS)), key=CODE_LENGTHS.__getitem__)
_SORTED_CODES: Final = list(accumulate([1 << (_LONGEST - CODE_LENGTHS[each]) for each in _SORTED_SYMBOLS], initial=0))
"""The codes, padded with zeros to 30 bits. A canonical code assigns them in order of length, then of symbol."""


def _symbol_of(bits: int) -> int:
    """Return the symbol whose code these 30 bits start with."""
    return _SORTED_SYMBOLS[bisect_right(_SORTED_CODES, bits) - 1]


_SHORT_SYMBOLS: Final = bytes([_symbol_of(octet << (_LONGEST - 8)) for octet in range(256)])
_SHORT_LENGTHS: Final = bytes([CODE_LENGTHS[symbol] if CODE_LENGTHS[symbol] <= 8 else 0 for symbol in _SHORT_SYMBOLS])
"""Indexed by the next eight bits of input: the length of the next code, or 0 if it has more than eight bits."""


def huffman_decode(data: bytes) -> bytes:
    """Return the decoded text. Raises :class:`~proxy.http.h2.errors.Http2Error`."""
    padded, lengths, symbols = data + _PADDING, _SHORT_LENGTHS, _SHORT_SYMBOLS
    out = BytesWriter()
    bits_left: i64 = len(data) * 8  # bits of the input that are not decoded yet
    at: i64 = 0
    buffer: i64 = 0
    buffered_bits: i64 = 0
    while bits_left > 0:
        if buffered_bits < _LONGEST:
            word = i64(read_i32_be(padded, at))
            buffer = (buffer & _LONGEST_MASK) << 32 | word & 0xFFFFFFFF
            buffered_bits += 32
            at += 4
        octet: i64 = buffer >> (buffered_bits - 8) & 0xFF
        length: i64 = lengths[octet]
        symbol: i64 = symbols[octet]
        if not length:
            if octet == 0xFF and bits_left < 8:
                break  # padding
            symbol = _symbol_of(buffer >> (buffered_bits - _LONGEST) & _LONGEST_MASK)
            if symbol == _END_OF_STRING:
                raise compression_error("a Huffman string contains the EOS symbol, or too much padding")
            length = CODE_LENGTHS[symbol]
        out.append(u8(symbol))
        buffered_bits -= length
        bits_left -= length
    if bits_left < 0:
        raise compression_error("a Huffman string ends within a code")
    return out.getvalue()
