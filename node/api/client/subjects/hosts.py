"""Join tokens, and the credentials of hosts."""

from typing import cast

from node.api.client.subject import Body, Read, Subject, quote, switches
lazy from node.api.client.results import Expelled, JoinTokenInfo, JoinTokenResponse, ServiceToken


class Hosts(Subject):
    """``api.hosts``."""

    def join_tokens(self) -> Read[list[JoinTokenInfo]]:
        """The stored join tokens."""
        return self._read("/v1/operator/join-tokens")

    def create_join_token(self, body: Body) -> JoinTokenResponse:
        """Create a join token. It is stored if it has a name."""
        return cast("JoinTokenResponse", self._call("PUT", "/v1/operator/join-token", body))

    def revoke_join_token(self, name: str) -> None:
        """Delete a stored join token."""
        self._sender.write("DELETE", f"/v1/operator/join-token/{quote(name)}")

    def expel(self, node: str, *, force: bool) -> Expelled:
        """Remove a node, and revoke its credentials."""
        return cast(
            "Expelled", self._call("PUT", f"/v1/operator/expel/{quote(node)}", params=switches("true", force=force))
        )

    def token_owners(self) -> Read[dict[str, str]]:
        """The host that owns each ACL token, by accessor ID."""
        return self._read("/v1/operator/host-tokens")

    def request_service_token(self, service: str, host_token: str) -> ServiceToken:
        """Return this host's ACL token for a service."""
        return cast(
            "ServiceToken",
            self._call("PUT", "/v1/agent/service-token", {"Service": service, "HostToken": host_token}),
        )
