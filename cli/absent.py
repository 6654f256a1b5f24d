"""Commands and flags of Consul's command that have no meaning here: why, and what to do instead."""

from __future__ import annotations

from collections.abc import Sequence

_ONE = "a mesh is one cluster without parts: run one for each"
_KUBERNETES = "give -type jwt, with the public keys of the cluster as JWTValidationPubKeys in -config"
_NO_PEERS = (
    "clusters are not peered. Register what is outside as a service of a node of its own: docs/reference/http-api.md"
)

COMMANDS = {
    "acl translate-rules": "rules of Consul before 1.4 are not read. docs/tasks/acl.md shows today's",
    "connect envoy pipe-bootstrap": "lictor connect envoy starts Envoy itself",
    "connect redirect-traffic": "traffic is not redirected: apps call localhost. See lictor connect env",
    "exec": "agents run no commands that others send. Use ssh, or on each host: lictor watch -type event PROGRAM",
    "keyring": "there is no gossip. To change who may join, change `encrypt` in the configuration of the agents",
    "license": "there is nothing to license",
    "namespace": _ONE,
    "operator area": _ONE,
    "operator audit": "there is no audit log. The agent logs requests at -log-level debug",
    "operator license": "there is nothing to license",
    "operator utilization": "there is no such report. See lictor operator usage",
    "partition": _ONE,
    "peering": _NO_PEERS,
    "resource": "there are configuration entries instead: lictor config",
    "services export": _NO_PEERS,
    "services exported-services": _NO_PEERS,
    "services imported-services": _NO_PEERS,
    "troubleshoot": "see the calls to a service by lictor tap SERVICE, and docs/tasks/troubleshooting.md",
}
"""By the words of a command."""

FLAGS = {
    "acl from-token": "there are no tokens of Consul before 1.4",
    "acl kubernetes-ca-cert": _KUBERNETES,
    "acl kubernetes-host": _KUBERNETES,
    "acl kubernetes-service-account-jwt": _KUBERNETES,
    "acl meta": "-json shows every field",
    "acl no-merge": "what is to change is given, and the rest stays",
    "acl token-secret": "there are no tokens of Consul before 1.4",
    "acl upgrade-legacy": "there are no tokens of Consul before 1.4",
    "ca force-without-cross-signing": "an old root stays trusted until nothing of it is in use",
    "connect envoy-version": "the Envoy that is started says which it is",
    "connect expose-servers": "there are no mesh gateways, which lead to other datacenters",
    "connect log-json": "the log has lines of text only",
    "connect log-level": "-verbose of lictor connect logs more",
    "connect mesh-gateway": "there are no mesh gateways, which lead to other datacenters",
    "connect node-name": "a sidecar runs on the node of its app",
    "connect no-central-config": "configuration entries always count",
    "connect omit-deprecated-tags": "metrics have the names of docs/reference/metrics.md",
    "connect proxy-id": "give -sidecar-for with the id of the app's instance",
    "connect pprof-addr": "-admin-port serves metrics and statistics",
    "connect register-id": "the sidecar is part of the service's registration (Connect.SidecarService)",
    "connect wan-address": "there is one datacenter: give -address",
    "debug archive": "the result is always an archive",
    "namespace": "there are no namespaces",
    "operator disable-upgrade-migration": "servers are replaced one by one: docs/tasks/rolling-upgrade.md",
    "operator last-contact-threshold": "a server is well while the others hear it",
    "operator redundancy-zone-tag": "every server votes",
    "operator server-stabilization-time": "a server gets its vote once it has caught up",
    "operator upgrade-version-tag": "servers are replaced one by one: docs/tasks/rolling-upgrade.md",
    "partition": "there are no partitions",
    "segment": "there are no network segments",
    "services kind": "write the definition of a proxy into a file",
    "services socket": "an app listens on a port",
    "snapshot kvdepth": "see the keys by lictor kv get -keys",
    "snapshot kvdetails": "see the keys by lictor kv get -keys",
    "snapshot kvfilter": "see the keys by lictor kv get -keys",
    "tls additional-name-constraint": "keep the key of the authority safe: it signs every name",
    "tls ca": "-dir names the folder of the authority",
    "tls cli": "commands need no certificate: give them a token",
    "tls cluster-id": "the authority belongs to no cluster",
    "tls days": "the servers renew certificates",
    "tls domain": "certificates are for names of nodes",
    "tls key": "-dir names the folder of the authority",
    "tls name-constraint": "keep the key of the authority safe: it signs every name",
    "wan": "there is one datacenter",
}
"""By name, or by the command's first word and the name."""


def flag_reason(command: str, flag: str) -> str | None:
    """Return why a command has not this flag of Consul's; None for one that Consul has not either."""
    return FLAGS.get(f"{command.partition(' ')[0]} {flag}") or FLAGS.get(flag)


def reason_of(argv: Sequence[str]) -> tuple[str, str] | None:
    """Return the command that the arguments begin with and why it is not there, or None."""
    for count in (3, 2, 1):
        name = " ".join(argv[:count])
        if len(argv) >= count and name in COMMANDS:
            return name, COMMANDS[name]
    return None
