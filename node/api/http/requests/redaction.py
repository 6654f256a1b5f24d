"""Removes private keys from error messages and log lines. Pure, and linear in the length of the text.

A message may quote its input escaped, percent-encoded or truncated, so this matches more broadly than the check on
stored values (`raftstate.model.values.private_keys`). It may also remove words next to a key.
"""

import re
import string
from urllib.parse import unquote

from raftstate.model.values.private_keys import REMOVED, has_private_key, redacted

_LABEL = r"[A-Z0-9 +%]{0,40}PRIVATE[ +%0-9]{1,5}KEY[A-Z ]{0,10}-{0,5}"
_FROM_BEGIN = re.compile(
    rf"-{{0,5}}BEGIN{_LABEL}(?=(?:\s|\\+[nr]|%[0-9A-F]{{2}}){{0,8}}[A-Z0-9+/%]{{8}})"
    rf"(?:(?!-{{4}} ?(?:BEGIN|END))[\w+/=%\\\s:,-])*+(?:-{{4,5}} ?END{_LABEL})?",
    re.IGNORECASE,
)
_END = re.compile(rf"-{{4,5}} ?END{_LABEL}", re.IGNORECASE)
_BODY_CHARS = string.ascii_letters + string.digits + string.whitespace + "+/=%\\"
_BASE64_IN_PATH = re.compile(r"(?<=/)M[\w+/=\s-]{40,}")
"""DER in base64 starts with M."""


def without_private_keys(text: str) -> str:
    """Return the text with `REMOVED` in place of each private key, or part of one."""
    *tails, rest = _END.split(_FROM_BEGIN.sub(REMOVED, text))
    text = "".join(tail.rstrip(_BODY_CHARS) + REMOVED for tail in tails) + rest
    decoded = unquote(text)
    cleaned = _without_unarmored(decoded)
    return text if cleaned == decoded else cleaned


def _without_unarmored(text: str) -> str:
    return redacted(_BASE64_IN_PATH.sub(lambda found: REMOVED if has_private_key(found[0]) else found[0], text))
