"""The mesh's CA, the nodes' CA, revocations and ACME certificates."""

from collections.abc import Sequence
from typing import cast

from node.api.client.subject import IDENTITY_PROVIDER_S, Body, Params, Read, Subject, quote
from proxy.http_client.agent_messages import Headers
lazy from node.api.client.results import (
    AcmeRenewal,
    CAConfigRow,
    CARoot,
    ExternalCaStatus,
    HttpsCertificate,
    OldRoots,
    Revocation,
    RootClients,
    Roots,
    RotationResponse,
    RotationStatus,
)

_CONFIGURATION = "/v1/connect/ca/configuration"
_EXTERNAL = "/v1/connect/ca/external"
_REVOCATIONS = "/v1/connect/revocations"
_NODE_CA = "/v1/operator/node-ca"


class Ca(Subject):
    """``api.ca``."""

    def roots(self) -> Read[Roots]:
        """The trust bundle."""
        return self._read("/v1/connect/ca/roots")

    def rotate(self) -> CARoot:
        """Activate a new root, and return it."""
        return cast("CARoot", self._call("PUT", "/v1/connect/ca/rotate", takes_s=IDENTITY_PROVIDER_S))

    def replace_leaked(self, *, is_forced: bool) -> CARoot:
        """Like `rotate`. The leader then retires all older roots."""
        body = {"Force": is_forced}
        return cast("CARoot", self._call("PUT", "/v1/connect/ca/replace-leaked", body, takes_s=IDENTITY_PROVIDER_S))

    def old_roots(self) -> Read[OldRoots]:
        """When the trust in the old roots ends."""
        return self._read("/v1/connect/ca/rotation")

    def clients(self) -> Read[RootClients]:
        """Who notices when a root is retired early."""
        return self._read("/v1/connect/ca/clients")

    def configuration(self) -> Read[CAConfigRow]:
        """The provider and its settings."""
        return self._read(_CONFIGURATION)

    def configure(self, body: Body) -> None:
        """Replace the configuration."""
        self._sender.put(_CONFIGURATION, body, takes_s=IDENTITY_PROVIDER_S)

    def external(self) -> Read[ExternalCaStatus]:
        """The external CA that signs the root."""
        return self._read(_EXTERNAL)

    def create_csr(self, *, for_next_root: bool) -> str:
        """Return a signing request for an external CA, as PEM."""
        return cast("str", self._call("PUT", f"{_EXTERNAL}/csr", {"Next": for_next_root}))

    def install_external(self, chain: str) -> ExternalCaStatus:
        """Install the certificates that an external CA has issued."""
        return cast("ExternalCaStatus", self._call("PUT", _EXTERNAL, {"Chain": chain}))

    def uninstall_external(self) -> None:
        """Stop chaining to an external CA."""
        self._sender.write("DELETE", _EXTERNAL)

    def revocations(self) -> Read[list[Revocation]]:
        """The revoked identities."""
        return self._read(_REVOCATIONS)

    def revoke(self, body: Body) -> Headers:
        """Revoke an identity. The headers say which instances have it."""
        return self._sender.put(_REVOCATIONS, body).headers

    def restore(self, params: Params) -> bool:
        """Undo a revocation; return whether there was one."""
        return self._sender.write("DELETE", _REVOCATIONS, params=params, allow_404=True).status != 404

    def node_ca(self) -> Read[RotationStatus]:
        """The progress of a rotation of the nodes' CA."""
        return self._read(_NODE_CA)

    def rotate_node_ca(self, *, is_leaked: bool) -> RotationResponse:
        """Start a rotation of the nodes' CA, or resume the replacement of a leaked one."""
        action = "replace-leaked" if is_leaked else "rotate"
        return cast("RotationResponse", self._call("PUT", f"{_NODE_CA}/{action}"))

    def sign_https_certificate(self, csr: str, names: Sequence[str]) -> HttpsCertificate:
        """Have the nodes' CA issue a certificate for an agent's HTTPS port."""
        return cast(
            "HttpsCertificate", self._call("PUT", f"{_NODE_CA}/https-certificate", {"CSR": csr, "Names": names})
        )

    def renew_acme(self, name: str) -> AcmeRenewal:
        """Order an ACME certificate now."""
        return cast("AcmeRenewal", self._call("PUT", f"/v1/operator/acme/renew/{quote(name)}"))
