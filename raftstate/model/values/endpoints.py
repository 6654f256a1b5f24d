"""Reduces a request's path to its endpoint, so that requests for different objects can be compared."""

import re

PATH_CHARS = 100
_ID = re.compile(r"(?<=/)(?!v\d+(?:(?:alpha|beta)\d*)?(?:/|$))(?:[^/\d%@]*[\d%@][^/]*|[^/]{32,})")
_NAME = re.compile(r"(?<=[^su/]s/)(?!v\d|\*)[^/]+")
_GRPC_METHOD = re.compile(r"/(?:\w+\.)*[A-Z]\w*/[A-Z]\w*")


def endpoint_of(target: str) -> str:
    """Return a target's path, with ``*`` for each ID and ``*name`` for each segment that follows a plural.

    An ID contains a digit, ``%`` or ``@``, or is very long. Versions such as ``v1`` and gRPC methods are kept.
    """
    path = target[:PATH_CHARS].partition("?")[0]
    return path if _GRPC_METHOD.fullmatch(path) else _NAME.sub("*name", _ID.sub("*", path))


def first_segment(target: str) -> str:
    """Return the first segment of a target's path."""
    return target[1:].partition("?")[0].partition("/")[0]
