"""How apps read a request: a model that shares no code with the proxy."""

import re
from itertools import product
from urllib.parse import parse_qsl, unquote

Pairs = list[tuple[str, str]]


def paths(target: str) -> set[str]:
    """Return every decoded path that some app might derive from a request target.

    Servlet containers drop ``;parameters``, Windows servers treat a backslash as a slash, and some apps decode
    separators and dots twice. Apps also differ in whether they merge slashes and remove dot segments.
    """
    found = set()
    for drops, first, twice, backslash, merges, resolves in product(("", "before", "after"), *[(False, True)] * 5):
        path = re.split(r"[?#]", target)[0]
        if first:  # dot segments are removed before escaped slashes are decoded
            path = resolved(path)
        path = unquote(_without_parameters(path) if drops == "before" else path)
        if twice:
            path = re.sub(r"(?i)%(2e|2f|5c)", lambda escape: unquote(escape[0]), path)
        if backslash:
            path = path.replace("\\", "/")
        if drops == "after":
            path = _without_parameters(path)
        while merges and "//" in path:
            path = path.replace("//", "/")
        found.add(resolved(path) if resolves else path)
    return found


def _without_parameters(path: str) -> str:
    return "/".join(segment.split(";")[0] for segment in path.split("/"))


def resolved(path: str) -> str:
    """RFC 3986, section 5.2.4."""
    kept: list[str] = []
    segments = path.split("/")[1:]
    for segment in segments:
        if segment == "..":
            kept = kept[:-1]
        elif segment != ".":
            kept.append(segment)
    return "/" + "/".join(kept + [""] * (segments[-1] in (".", "..")))


def header_values(headers: Pairs, name: str) -> set[str]:
    """Return each value that some app finds for a header: the first or the last, by its name or its CGI variable."""
    found: set[str] = set()
    for read in (str.lower, lambda text: text.upper().replace("-", "_")):
        values = [value for key, value in headers if read(key) == read(name)]
        found.update(values[:1], values[-1:])
    return found


def query_values(target: str, name: str) -> set[str]:
    """Return each value that some app finds for a query parameter: the first or the last."""
    values = [value for key, value in parse_qsl(target.partition("?")[2]) if key == name]
    return {*values[:1], *values[-1:]}


def hosts(headers: Pairs) -> set[str]:
    """Return each virtual host that some app selects."""
    return {value.split(":")[0].lower().rstrip(".") for key, value in headers if key.lower() == "host"}
