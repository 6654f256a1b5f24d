"""Lists the ways in which apps may interpret a request's path. Pure.

Apps differ in whether they drop ``;parameters``, treat a backslash as a slash, merge slashes and remove dot segments,
and in whether they do so before or after they decode escapes. Some keep an escaped slash inside its segment, some
decode twice, and some tolerate malformed text. A handler that is mounted at a prefix reads the rest as a path of its
own. Each character of a path here represents one byte.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from string import ascii_letters, digits
from typing import Final
from urllib.parse import unquote

INTERPRETATIONS_MAX: Final = 96
INTERPRETATIONS_BYTES_MAX: Final = 1 << 19
"""Bounds on the work for one request. Ordinary paths have fewer than ten interpretations."""
PARENT_SEGMENTS_MAX: Final = 16
_TOO_MANY: Final = "the path has too many possible interpretations"

_KEPT_SLASH: Final = "\u0100"
"""Stands for a ``%2F`` that an app leaves inside its segment."""
_ESCAPED_SLASH: Final = re.compile(r"%2[Ff]")
_ESCAPED_DOT_OR_SLASH: Final = re.compile(r"%(?:2[EeFf]|5[Cc])")
_MICROSOFT_ESCAPE: Final = re.compile(r"%[Uu]00([0-9A-Fa-f]{2})")
_OVERLONG: Final = re.compile(
    r"(?:\xc0|\xe0\x80|\xf0\x80\x80)([\x80-\xbf])|(?:\xc1|\xe0\x81|\xf0\x80\x81)([\x80-\xbf])"
)
_IGNORABLE: Final = re.compile(r"[\x00-\x1f\x7f\udc80-\udcff\ufeff]")
_LATIN_1: Final = {0xDC00 + byte: byte for byte in range(0x80, 0x100)}
_SEPARATOR: Final = re.compile(r"[/\\]")
_MOUNTED_HOST: Final = re.compile(r"(?<=[^/:])(?=(/{2,}[^/]*/?))")
"""What a URL parser takes for a host, if the path before it was removed. No mount point ends like a scheme."""
_SPELLINGS: Final = [
    [chr(byte) if chr(byte) in ascii_letters + digits + "/-._~" + kept else escape % byte for byte in range(256)]
    + [escape % ord("/")]
    for kept in ("", "!$&'()*+,;=:@")
    for escape in ("%%%02X", "%%%02x")
]
"""Tables that escape a path: with or without the optional escapes, in upper or lower case."""

_Step = Callable[[str], str]


class TooManyInterpretations(ValueError):
    """A path has too many interpretations to examine, so it must be assumed to match anything."""


def path_interpretations(path: str) -> list[set[str]]:
    """Return each interpretation of a path in its common encodings. Raises :class:`TooManyInterpretations`."""
    encoded_paths = _closure({path}, _BEFORE_DECODING)
    encoded_by_decoded: dict[str, set[str]] = {}
    for item in encoded_paths:
        encoded_by_decoded.setdefault(unquote(_ESCAPED_SLASH.sub(_KEPT_SLASH, item), "latin-1"), set()).add(item)
    return [
        _spellings(item) | encoded_by_decoded.get(item, set())
        for item in _closure(encoded_by_decoded, _AFTER_DECODING)
    ]


def decoded_path_interpretations(path: str) -> set[str]:
    """Return each interpretation of a path as text, also those of mounted handlers.

    Raises :class:`TooManyInterpretations`.
    """
    encoded_paths = _closure(chain([path], _without_mounted_host(path)), _BEFORE_DECODING)
    decoded = {unquote(_ESCAPED_SLASH.sub(_KEPT_SLASH, item), "latin-1") for item in encoded_paths}
    whole = _closure(decoded, (*_AFTER_DECODING, _without_single_dots))
    paths = _bounded(chain(whole, *map(_resolved_below_mount, whole)))
    return {text for item in paths for text in (_text(item), _text_or_latin_1(item))}


def escapes_prefix(prefix: str, rest: str) -> bool:
    """Whether an app could resolve ``prefix + rest`` to a path outside ``prefix``, even temporarily.

    This assumes the worst about what the app decodes, treats as a separator, and ignores.
    """
    if "." not in rest and "%" not in rest and rest.isascii():
        return False
    last_segment = prefix.rpartition("/")[2]
    floor = 1 if last_segment else 0
    depth = 0
    for segment in (last_segment + rest).split("/"):
        # A raw segment adds at most one level, because the app might not treat an escaped slash as a separator.
        # Every ".." inside the segment still removes one level.
        decoded = _decode_leniently(unquote(unquote(segment, "latin-1"), "latin-1"))
        names = [re.split("[;#]", name)[0] for name in _SEPARATOR.split(decoded)]
        if ".." in names:
            depth -= names.count("..")
            if depth < floor:
                return True
        elif any(name not in ("", ".") for name in names):
            depth += 1
    return False


def _closure(paths: Iterable[str], steps: tuple[_Step, ...]) -> set[str]:
    """Return the paths, and the results of applying the steps to them in any order."""
    results = _bounded(paths)
    pending = list(results)
    while pending:
        path = pending.pop()
        _check_size(results, path)
        new = {step(path) for step in steps} - results
        results |= new
        pending += new
    return results


def _bounded(paths: Iterable[str]) -> set[str]:
    results: set[str] = set()
    for path in paths:
        results.add(path)
        _check_size(results, path)
    return results


def _check_size(results: set[str], path: str) -> None:
    if len(results) > INTERPRETATIONS_MAX or len(results) * len(path) > INTERPRETATIONS_BYTES_MAX:
        raise TooManyInterpretations(_TOO_MANY)


def _without_mounted_host(path: str) -> Iterator[str]:
    """A handler at ``/a`` that parses the rest as a URL reads ``/a//host/b`` as ``/a/b``."""
    for count, host in enumerate(_MOUNTED_HOST.finditer(path)):
        if count > INTERPRETATIONS_MAX:
            raise TooManyInterpretations(_TOO_MANY)
        yield f"{path[: host.start()]}/{path[host.end(1) :]}"


def _resolved_below_mount(path: str) -> Iterator[str]:
    """A file server at ``/a`` stays in its directory, so it reads ``/a/../b`` as ``/a/b``."""
    segments = path.split("/")
    parents = segments.count("..")
    if parents > PARENT_SEGMENTS_MAX:
        raise TooManyInterpretations(_TOO_MANY)
    first = segments.index("..") if parents else 0
    for end in range(max(2, first - parents + 1), first + 1):
        yield "/".join(segments[:end]) + _without_dot_segments("/" + "/".join(segments[end:]))


def _spellings(decoded: str) -> set[str]:
    return {_text(decoded), *map(decoded.translate, _SPELLINGS)}


def _text(decoded: str) -> str:
    return decoded.replace(_KEPT_SLASH, "%2F").encode("latin-1").decode(errors="replace")


def _text_or_latin_1(decoded: str) -> str:
    """Like `_text`, for an app that reads the bytes which are not UTF-8 as Latin-1."""
    text = decoded.replace(_KEPT_SLASH, "%2F").encode("latin-1").decode(errors="surrogateescape")
    return text.translate(_LATIN_1)


def _without_dot_segments(path: str) -> str:
    """See RFC 3986, section 5.2.4."""
    if "/." not in path:
        return path
    segments: list[str] = []
    for segment in path.split("/")[1:]:
        if segment == "..":
            del segments[-1:]
        elif segment != ".":
            segments.append(segment)
    if path.endswith(("/.", "/..")):
        segments.append("")
    return "/" + "/".join(segments)


def _without_single_dots(path: str) -> str:
    """Path libraries, such as Python's and Rust's, drop ``.`` but keep ``..``."""
    return re.sub(r"/\.(?=/)", "", path)


def _without_final_dot_segment(path: str) -> str:
    """Tomcat, and apps that resolve a path like a file name, read ``/a/.`` as ``/a`` instead of ``/a/``."""
    return (_without_dot_segments(path).rstrip("/") or "/") if path.endswith(("/.", "/..")) else path


def _decode_leniently(decoded: str) -> str:
    """Return a path as lenient decoders read it: with overlong UTF-8 and ``%uXXXX``, and without invalid bytes."""
    decoded = _MICROSOFT_ESCAPE.sub(lambda escape: chr(int(escape[1], 16)), decoded)
    if decoded.isascii() and decoded.isprintable():
        return decoded
    decoded = _OVERLONG.sub(lambda form: chr(ord(form[1]) - 0x80 if form[1] else ord(form[2]) - 0x40), decoded)
    pieces = [piece.encode("latin-1").decode(errors="surrogateescape") for piece in decoded.split(_KEPT_SLASH)]
    return _KEPT_SLASH.join(_IGNORABLE.sub("", piece).encode().decode("latin-1") for piece in pieces)


_AT_ANY_TIME: Final[tuple[_Step, ...]] = (
    partial(re.compile(r";[^/]*").sub, ""),
    partial(re.compile(r"/{2,}").sub, "/"),
    lambda path: path.replace("\\", "/"),
    _without_dot_segments,
    _without_final_dot_segment,
)
_BEFORE_DECODING: Final[tuple[_Step, ...]] = (
    *_AT_ANY_TIME,
    lambda path: path.partition("#")[0],
    partial(re.compile(r"%2[Ee]").sub, "."),  # as the WHATWG's URL standard does for dot segments
    partial(re.compile(r"^/{2,}[^/]*/?").sub, "/"),  # URL parsers treat what follows // as a host
)
_AFTER_DECODING: Final[tuple[_Step, ...]] = (
    *_AT_ANY_TIME,
    lambda path: path.replace(_KEPT_SLASH, "/"),
    partial(_ESCAPED_DOT_OR_SLASH.sub, lambda escape: unquote(escape[0])),
    lambda path: path.partition("\0")[0],
    _decode_leniently,
)
