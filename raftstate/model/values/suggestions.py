"""Spelling suggestions for misspelled names."""

from collections.abc import Iterable
lazy import difflib  # it costs 0.5 MiB, and most processes never need it

CANDIDATES_MAX = 2000
"""The maximum number of names to compare with a misspelled one."""


def most_similar(word: str, known: Iterable[str]) -> str:
    """Return the known name closest to ``word``, or an empty string if none is close."""
    return next(iter(difflib.get_close_matches(word, list(known), 1)), "")


def nearest(name: str, known: Iterable[str]) -> str:
    """Like `most_similar`, for large sets: only other names of a similar length are compared."""
    others = sorted(item for item in known if item != name and abs(len(item) - len(name)) <= 3)
    return most_similar(name, others[:CANDIDATES_MAX])
