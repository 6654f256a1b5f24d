"""Sessions, which hold locks."""

from typing import cast

from node.api.client.subject import Body, Read, Subject, quote
lazy from node.api.client.results import Created, SessionRow


class Sessions(Subject):
    """``api.sessions``."""

    def all(self) -> Read[list[SessionRow]]:
        """All sessions."""
        return self._read("/v1/session/list")

    def of_node(self, node: str) -> Read[list[SessionRow]]:
        """The sessions of a node."""
        return self._read(f"/v1/session/node/{quote(node)}")

    def by_id(self, id: str) -> Read[list[SessionRow]]:
        """One session, or none."""
        return self._read(f"/v1/session/info/{quote(id)}")

    def create(self, body: Body) -> Created:
        """Create a session."""
        return cast("Created", self._call("PUT", "/v1/session/create", body))

    def renew(self, id: str) -> bool:
        """Restart a session's TTL; return False if it has ended."""
        return self._sender.write("PUT", f"/v1/session/renew/{quote(id)}", allow_404=True).status != 404

    def destroy(self, id: str) -> None:
        """End a session."""
        self._sender.put(f"/v1/session/destroy/{quote(id)}")
