"""PEM text as people supply it: with comments, indentation, CRLF line endings or a byte order mark. Pure.

Source: RFC 7468, whose section 2 allows any text between blocks.
"""

import re
import textwrap
from collections.abc import Iterable, Iterator

import msgspec

_BLOCK = re.compile(
    # A block that is commented out must not be read, so only blanks or the end of another block may precede it.
    r"(?:^|(?<=-----))[ \t\ufeff]*-----BEGIN ([A-Z0-9 ]{1,64})-----([^-]*(?:-[^-]+)*)-----END \1-----",
    re.MULTILINE,
)
_CERTIFICATE_LABELS = ("CERTIFICATE", "X509 CERTIFICATE", "TRUSTED CERTIFICATE")
_LINE_CHARS = 64


class Block(msgspec.Struct, frozen=True):
    """One block. Its content is not validated here: the code that loads it reports any damage."""

    label: str
    body: str

    @property
    def is_certificate(self) -> bool:
        """Whether the label is that of a certificate."""
        return self.label in _CERTIFICATE_LABELS

    @property
    def is_private_key(self) -> bool:
        """Whether the label is that of a private key."""
        return self.label.endswith("PRIVATE KEY")

    @property
    def text(self) -> str:
        """The block in the strict form that every parser reads."""
        if ":" in self.body:  # the headers of an encrypted key (RFC 1421)
            lines = textwrap.dedent(self.body).strip().splitlines()
        else:
            data = "".join(self.body.split())
            lines = [data[start : start + _LINE_CHARS] for start in range(0, len(data), _LINE_CHARS)]
        return "\n".join([f"-----BEGIN {self.label}-----", *lines, f"-----END {self.label}-----", ""])


def blocks(pem: str | bytes) -> Iterator[Block]:
    """Yield the blocks of a PEM text."""
    text = pem.decode(errors="replace") if isinstance(pem, bytes) else pem
    return (Block(*match.groups()) for match in _BLOCK.finditer(text.replace("\r\n", "\n").replace("\r", "\n")))


def join_blocks(pem_blocks: Iterable[Block]) -> str:
    """Return blocks as one text."""
    return "".join(block.text for block in pem_blocks)


def certificates(pem: str | bytes) -> str:
    """Return only the certificates of a PEM text, in strict form."""
    return join_blocks(block for block in blocks(pem) if block.is_certificate)


def private_keys(pem: str | bytes) -> str:
    """Return only the private keys of a PEM text, in strict form."""
    return join_blocks(block for block in blocks(pem) if block.is_private_key)


def is_truncated(pem: str) -> bool:
    """Whether a certificate begins and does not end, so that `blocks` skips it."""
    begin_markers = len(re.findall(r"(?:^|(?<=-----))[ \t\ufeff]*-----BEGIN CERTIFICATE-----", pem, re.MULTILINE))
    return begin_markers > sum(block.label == "CERTIFICATE" for block in blocks(pem))


def normalized(pem: bytes) -> bytes:
    """Return all blocks of a file in strict form.

    A file without blocks, or with a truncated certificate, is returned unchanged, so that its parser reports the
    error.
    """
    text = pem.decode(errors="replace")
    return pem if is_truncated(text) else join_blocks(blocks(text)).encode() or pem
