"""The recovery key, and streams that are encrypted to it: backups, and the copy of the key ring in the state.

The servers have only the public key; the private key is in the recovery file. The construction is that of age
(age-encryption.org/v1). A stream starts with `MAGIC`, the recovery key's ID and an ephemeral X25519 key, from which
HKDF-SHA256 derives an AES-256-GCM key. Frames follow: a length, then a ciphertext. A frame's nonce is its number, and
only the last frame is empty, so a stream cannot be reordered or cut short.
"""

import base64
import itertools
import struct
from collections.abc import Iterable, Iterator
from typing import BinaryIO

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from node.errors import NodeError
from node.security.ca.key_ring import key_id

MAGIC = b"lictor-encrypted/1\n"
FRAME_BYTES = 64 * 1024
_TAG_BYTES = 16
_HEADER = struct.Struct(f"{len(MAGIC)}s16s32s")
_LENGTH = struct.Struct(">I")
_PREFIX = "lictor-recovery-1:"
_FILE = """\
# Lictor recovery file, key ID {id}. It decrypts this cluster's backups, and all secrets in its snapshots.
# Keep it away from the servers and from the backups. To restore a cluster, see: lictor snapshot keys -h
{key}
"""


class RecoveryError(NodeError):
    """A recovery file is invalid, or does not decrypt a stream."""

    code = "recovery"


class RecoveryKey:
    """The private key. Without an argument, a new one is generated."""

    def __init__(self, private: X25519PrivateKey | None = None) -> None:
        self._private = private or X25519PrivateKey.generate()
        self.public = self._private.public_key().public_bytes_raw()
        self.id = key_id(self.public)

    @classmethod
    def parse(cls, text: str) -> RecoveryKey:
        """Read the content of a recovery file. Raises RecoveryError."""
        try:
            (line,) = (line.strip() for line in text.splitlines() if line.strip().startswith(_PREFIX))
            return cls(X25519PrivateKey.from_private_bytes(base64.b64decode(line.removeprefix(_PREFIX))))
        except ValueError:
            raise RecoveryError(f"it is not a recovery file, which has one key that starts with {_PREFIX}") from None

    def text(self) -> str:
        """Return the content of the recovery file."""
        return _FILE.format(id=self.id, key=_PREFIX + base64.b64encode(self._private.private_bytes_raw()).decode())

    def decrypt(self, file: BinaryIO) -> Iterator[bytes]:
        """Yield a stream's content. Raises RecoveryError, possibly after yielding its intact part."""
        header = _read(file, _HEADER.size)
        _, id, ephemeral = _HEADER.unpack(header)
        if id != self.id.encode():
            needed = id.decode() if id.isalnum() else "?"
            raise RecoveryError(f"it needs the recovery file with key ID {needed}, but this one has {self.id}")
        try:
            shared = self._private.exchange(X25519PublicKey.from_public_bytes(ephemeral))
        except ValueError:
            raise _damaged() from None
        yield from _decrypt_frames(_cipher(shared, header, self.public), file)


class Encryption:
    """Encrypts one stream to a public key. Raises ValueError if that is not a usable key."""

    def __init__(self, public: bytes) -> None:
        ephemeral = X25519PrivateKey.generate()
        self._header = _HEADER.pack(MAGIC, key_id(public).encode(), ephemeral.public_key().public_bytes_raw())
        self._cipher = _cipher(ephemeral.exchange(X25519PublicKey.from_public_bytes(public)), self._header, public)
        self._numbers = itertools.count()

    def encrypt(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the encrypted stream."""
        yield self._header
        frames = (chunk[at : at + FRAME_BYTES] for chunk in chunks for at in range(0, len(chunk), FRAME_BYTES))
        for frame in itertools.chain(frames, [b""]):
            data = self._cipher.encrypt(next(self._numbers).to_bytes(12), frame, None)
            yield _LENGTH.pack(len(data)) + data

    def decrypt(self, file: BinaryIO) -> Iterator[bytes]:
        """Read this stream back, so that its writer can verify it without the private key. Raises RecoveryError."""
        if file.read(_HEADER.size) != self._header:
            raise _damaged()
        yield from _decrypt_frames(self._cipher, file)


def _cipher(shared: bytes, header: bytes, public: bytes) -> AESGCM:
    return AESGCM(HKDF(SHA256(), 32, salt=None, info=header + public).derive(shared))


def _decrypt_frames(cipher: AESGCM, file: BinaryIO) -> Iterator[bytes]:
    for number in itertools.count():
        (length,) = _LENGTH.unpack(_read(file, _LENGTH.size))
        if length > FRAME_BYTES + _TAG_BYTES:
            raise _damaged()
        try:
            frame = cipher.decrypt(number.to_bytes(12), _read(file, length), None)
        except InvalidTag:
            raise _damaged() from None
        if not frame:
            break
        yield frame
    if file.read(1):
        raise _damaged()


def _read(file: BinaryIO, count: int) -> bytes:
    if len(data := file.read(count)) < count:
        raise _damaged()
    return data


def _damaged() -> RecoveryError:
    return RecoveryError("it is damaged or incomplete: use another backup")
