"""Issues each kind of leaf under an external CA's chain and verifies it, before that chain is used."""

from collections.abc import Mapping

from msgspec.structs import replace

from node.errors import Refused
from node.host.x509 import new_serial
from node.security.ca.bundles import Chain, parse_bundle
from node.security.ca.name_constraints import fit_leaf, forbidden_hosts
from node.security.ca.paths import InvalidPath, build_path
from node.security.ca.policy import LOCAL_NAMES, GatewayHosts, LeafPlan
from node.security.ca.signing import Signed, Signer, new_key, sign_leaf
from raftstate.clock import utc_now
from raftstate.entries.ingress import CONSUL_DOMAIN, ingress_names
from raftstate.model.values.identity import SpiffeId

TTL_S = 600.0
HOSTS_SHOWN = 3


class Trials:
    """Trial leaves for one mesh. Their key never leaves this object."""

    def __init__(self, trust_domain: str, datacenter: str) -> None:
        self.trust_domain = trust_domain
        self._datacenter = datacenter
        self._key = new_key()

    def path(self, signer: Signer, certificates: Chain) -> Chain:
        """Return the path from a service's leaf to the last of these certificates. Raises InvalidPath."""
        return self._verify(self._service("trial"), signer, certificates)

    def check(self, signed: Signed, gateways: Mapping[str, GatewayHosts], current_chain: str) -> list[str]:
        """Return warnings about the leaves that would not verify. Raises Refused if the mesh depends on one.

        A gateway that ``current_chain`` forbids too is only a warning, so that it cannot prevent a renewal.
        """
        for plan in (self._service("trial.v2"), replace(self._service("trial"), instance="trial-1")):
            if problem := self._problem(plan, signed):
                raise Refused(f"service certificates would not verify against this chain ({problem})")
        warnings = []
        for name, hosts in gateways.items():
            if problem := self._problem(self._gateway(name, hosts), signed):
                text = (
                    f"the certificate of the gateway {name!r} does not verify against this chain ({problem}): "
                    "give its services and routes permitted hostnames, or have the CA permit these names"
                )
                if not forbidden_hosts(current_chain, hosts.required):
                    raise Refused(text)
                warnings.append(text)
        default_hosts = GatewayHosts(ingress_names(CONSUL_DOMAIN, self._datacenter))
        possible_leaves = {
            "an ingress-gateway with a service that has no Hosts": self._gateway("trial", default_hosts),
            "the HTTPS API of an agent with auto_encrypt": LeafPlan(self._key.public_key(), None, "", LOCAL_NAMES),
        }
        for kind, plan in possible_leaves.items():
            if problem := self._problem(plan, signed):
                warnings.append(f"clients that trust only the external CA would reject {kind} ({problem})")
        return warnings

    def _service(self, name: str) -> LeafPlan:
        identity = SpiffeId(trust_domain=self.trust_domain, service=name, datacenter=self._datacenter)
        return LeafPlan(self._key.public_key(), identity, "")

    def _gateway(self, name: str, hosts: GatewayHosts) -> LeafPlan:
        return replace(self._service(name), instance=name, hosts=hosts.required, optional_hosts=hosts.optional)

    def _problem(self, plan: LeafPlan, signed: Signed) -> str:
        try:
            self._verify(fit_leaf(plan, signed.chain), signed.signer, parse_bundle(signed.chain.encode()))
        except InvalidPath as error:
            hosts = forbidden_hosts(signed.chain, plan.hosts)
            return f"its name constraints forbid {', '.join(hosts[:HOSTS_SHOWN])}" if hosts else str(error)
        return ""

    def _verify(self, plan: LeafPlan, signer: Signer, certificates: Chain) -> Chain:
        *intermediates, anchor = certificates
        leaf = sign_leaf(plan, signer, now=utc_now(), ttl_s=TTL_S, serial=new_serial(""))
        return build_path(self._key, leaf, intermediates, anchor, mutual=plan.spiffe_id is not None)
