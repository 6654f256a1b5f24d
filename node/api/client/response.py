"""An agent's response."""

import json
from typing import NamedTuple, cast

from node.api.client.errors import ApiError
from proxy.http_client.agent_messages import Headers

FILTERED_HEADER = "X-Consul-Results-Filtered-By-ACLs"
RESTRICTED_HEADER = "X-Lictor-Results-Restricted"
"""Replaces `FILTERED_HEADER` if the request has no token.

Its value is ``all`` if ACLs would hide every result, or ``some`` if they may hide a part.
"""


class Response[T](NamedTuple):
    """A response: its status (200, unless the caller allows others), headers and body."""

    status: int
    headers: Headers
    """Case-insensitive, because a proxy in front of the agent may change the case of names."""
    body: bytes

    def json(self) -> T:
        """Return the decoded body."""
        try:
            return cast("T", json.loads(self.body))
        except ValueError, RecursionError:
            raise ApiError(f"the agent's response is not JSON: {self.body[:80]!r}. Is this a Lictor agent?") from None

    @property
    def is_filtered(self) -> bool:
        """Whether ACLs hide, or may hide, some of the results."""
        return self.headers.get(FILTERED_HEADER, "").lower() == "true" or RESTRICTED_HEADER in self.headers

    @property
    def text(self) -> str:
        """Return the body as text."""
        return self.body.decode("utf-8", "replace").strip()
