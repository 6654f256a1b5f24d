"""Values that are given in base64."""

import base64
import binascii

from cli.errors import UsageError


def decode_base64(value: bytes | str, key: str) -> bytes:
    """Return the bytes of a key's encoded value. Raises UsageError."""
    try:
        return base64.b64decode(value, validate=True)
    except binascii.Error, ValueError:
        raise UsageError(f"the value of {key} is not base64") from None
