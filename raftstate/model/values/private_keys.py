"""Finds and removes private keys in arbitrary text: PEM, PuTTY, JSON Web Keys, and DER or any of these in base64.

Pure, and linear in the length of the text.
"""

import base64
import re

REMOVED = "[private key removed]"
JWK_PRIVATE_MEMBERS = ("d", "p", "q", "dp", "dq", "qi", "oth", "k", "priv")
"""Members that make a JSON Web Key private or symmetric (RFC 7518, section 6)."""

_KEY_CHARS_MIN = 20
_ENCODINGS_MAX = 3
"""How many layers of base64 are decoded."""
_KEY_HINT = re.compile(r'----|PuTTY|"kty"|[A-Za-z0-9+/_-]{40}')
"""Matches every text that one of the following patterns could change."""
_ARMORED = re.compile(
    r"-{4,5} ?BEGIN[A-Z0-9 +%]{0,40}PRIVATE[ +%20]{1,3}KEY[A-Z ]{0,10}-{4,5}"
    r"([^-]*(?:-{1,3}[^-]+)*)(?:-{4,5} ?END[^-]{0,64}-{4,5})?",
    re.IGNORECASE,
)
_KEY_MATERIAL = re.compile(r"[A-Za-z0-9+/]{20}")
_PUTTY = re.compile(r"PuTTY-User-Key-File-\d:.*?(?:Private-MAC: *\w+|\Z)", re.DOTALL)
_MEMBER = rf'"(?:{"|".join(JWK_PRIVATE_MEMBERS)})"\s*:\s*"[^"]+"'
_JWK_MEMBER = re.compile(rf",\s*{_MEMBER}|{_MEMBER}\s*,?")
_ARMOR_OR_BASE64 = re.compile(
    r"-----(?:BEGIN|END) [A-Z0-9 ]{1,64}-----|\\[nr]"
    r"|([A-Za-z0-9+/_-]{40,}(?:(?:\s|\\[nr])+(?!-----)[A-Za-z0-9+/_-]+)*={0,2})"
)
_LENGTH = rb"(?:[\x00-\x80]|\x81.|\x82..)"
_BINARY_KEY = re.compile(
    rb"openssh-key-v1\x00|\x30%(length)s(?:"
    rb"\x02\x01[\x00\x01]\x30%(length)s\x06"  # PKCS #8
    rb"|\x02\x01[\x00\x01]\x02[\x40\x41\x81\x82]"  # PKCS #1, DSA
    rb"|\x02\x01\x01\x04[\x14-\x42]"  # SEC 1
    rb"|\x30%(length)s\x06[\x09\x0a]\x2a\x86\x48\x86\xf7\x0d\x01[\x05\x0c]"  # encrypted PKCS #8
    rb"|\x02\x01\x03\x30%(length)s\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x07"  # PKCS #12
    rb")" % {b"length": _LENGTH},
    re.DOTALL,
)


def has_private_key(text: str) -> bool:
    """Whether a text contains a private key."""
    return len(text) >= _KEY_CHARS_MIN and redacted(text) != text


def redacted(text: str, encodings: int = _ENCODINGS_MAX) -> str:
    """Return a text with `REMOVED` in place of each private key. JSON Web Keys lose their private members."""
    if len(text) < _KEY_CHARS_MIN or not _KEY_HINT.search(text):
        return text
    text = _ARMORED.sub(lambda found: REMOVED if _KEY_MATERIAL.search(found[1]) else found[0], text)
    text = _PUTTY.sub(REMOVED, text)
    if '"kty"' in text:
        text = _JWK_MEMBER.sub("", text)
    if not encodings:
        return text
    return _ARMOR_OR_BASE64.sub(lambda found: _redacted_base64(found[1], encodings) if found[1] else found[0], text)


def _redacted_base64(encoded: str, encodings: int) -> str:
    data = from_base64(encoded)
    if _BINARY_KEY.match(data):
        return REMOVED
    text = data.decode("latin-1")
    rest = redacted(text, encodings - 1)
    return encoded if rest == text else base64.b64encode(rest.encode("latin-1")).decode()


def from_base64(encoded: str) -> bytes:
    """Decode base64 or base64url, ignoring line breaks, missing padding and any other character."""
    data = re.sub(r"\\[nr]|[^A-Za-z0-9+/]", "", encoded.replace("-", "+").replace("_", "/"))
    return base64.b64decode(data[: len(data) - (len(data) % 4 == 1)], padded=False)
