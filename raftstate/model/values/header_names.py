"""Normalizes header names, so that names that some applications cannot tell apart compare equal. Pure."""


def folded_name(name: str) -> str:
    """Return a name in lower case, with ``-`` for ``_`` and ``.``, which CGI-like apps and PHP do not distinguish."""
    return name.lower().replace("_", "-").replace(".", "-")
