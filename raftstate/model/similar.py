"""Spelling suggestions for misspelled names."""

from __future__ import annotations

from collections.abc import Iterable


def most_similar(word: str, known: Iterable[str]) -> str:
    """Return the known name closest to ``word``, or an empty string if none is close."""
    import difflib  # half a megabyte, which most processes never need

    return next(iter(difflib.get_close_matches(word, list(known), 1)), "")
