"""Parses the values that flags and Kubernetes annotations have in common."""


def whole_number(text: str) -> int:
    """Parse a non-negative integer. Raises :class:`ValueError`."""
    if not text.isascii() or not text.isdigit():
        raise ValueError("a whole number")
    return int(text)


def go_bool(text: str) -> bool:
    """Parse a boolean as Go's flag package does. Raises :class:`ValueError`."""
    if text in ("1", "t", "T", "true", "True", "TRUE"):
        return True
    if text in ("0", "f", "F", "false", "False", "FALSE"):
        return False
    raise ValueError("true or false")
