"""Streams that are encrypted to a recovery key."""

import io
import os

import pytest

from node.security.ca.recovery import FRAME_BYTES, Encryption, RecoveryError, RecoveryKey

KEY = RecoveryKey()


def decrypted(data: bytes, key: RecoveryKey = KEY) -> bytes:
    return b"".join(key.decrypt(io.BytesIO(data)))


def test_only_its_recovery_file_decrypts_a_stream() -> None:
    chunks = [os.urandom(2 * FRAME_BYTES + 1), b"", b"end"]
    data = b"".join(Encryption(KEY.public).encrypt(chunks))
    assert decrypted(data, RecoveryKey.parse(KEY.text())) == b"".join(chunks)
    with pytest.raises(RecoveryError, match=f"needs the recovery file with key ID {KEY.id}"):
        decrypted(data, RecoveryKey())


def test_any_change_to_a_stream_is_detected() -> None:
    header, first, second, last = Encryption(KEY.public).encrypt([b"one", b"two"])
    data = header + first + second + last
    flipped = (data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(len(data)))
    cut = (data[:at] for at in range(len(data)))
    for changed in (*flipped, *cut, header + second + first + last, header + first + last, data + b"x"):
        with pytest.raises(RecoveryError):
            decrypted(changed)


@pytest.mark.parametrize("text", ["", "hello", "lictor-recovery-1:AAAA", KEY.text() * 2], ids=range(4))
def test_other_text_is_not_a_recovery_file(text: str) -> None:
    with pytest.raises(RecoveryError, match="not a recovery file"):
        RecoveryKey.parse(text)
