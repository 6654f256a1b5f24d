"""Decides which side serves an API request during a migration. Pure."""

import re
from enum import Enum, auto


class Handling(Enum):
    """What an agent does with a request."""

    LOCAL = auto()
    FORWARD = auto()
    FORWARD_AND_COPY = auto()
    """Forward a write, and respond once the mirror has copied it."""
    REJECT = auto()


_ONLY_IN_CONSUL = (
    "/v1/kv/",
    "/v1/txn",
    "/v1/session/",
    "/v1/event/",
    "/v1/catalog/register",
    "/v1/catalog/deregister",
)
_COPIED = ("/v1/acl/", "/v1/config", "/v1/connect/intentions", "/v1/query")
_READS_WITH_IDS = re.compile(r"/v1/acl/binding-rule.*|/v1/query|/v1/query/[0-9a-f]{8}-[0-9a-f-]{27}(/.*)?")
"""The copies of these objects have other IDs if the mirror of 0.6.0 made them."""
_LOCAL_WRITES = ("/v1/acl/bootstrap", "/v1/acl/templated-policy/")
_ONE_SIDED_WRITES = ("/v1/batch", "/v1/peering/", "/v1/operator/federation/", "/v1/operator/keys/secure")


def handling_of(method: str, path: str, *, is_mirror: bool) -> Handling:
    """Return how to serve a request for this datacenter."""
    if path.startswith(_ONLY_IN_CONSUL):
        return Handling.FORWARD
    if is_mirror or path.startswith(_LOCAL_WRITES):
        return Handling.LOCAL
    if method == "GET":
        return Handling.FORWARD if _READS_WITH_IDS.fullmatch(path) else Handling.LOCAL
    if path.startswith(_ONE_SIDED_WRITES) or path == "/v1/snapshot":
        return Handling.REJECT
    return Handling.FORWARD_AND_COPY if path.startswith(_COPIED) else Handling.LOCAL
