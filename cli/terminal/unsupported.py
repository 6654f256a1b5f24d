"""Consul commands and flags that Lictor does not support, with the reason and the alternative for each."""

from collections.abc import Sequence

_NO_TENANCY = "a cluster has no namespaces or partitions; run a separate cluster for each"

COMMANDS = {
    "acl translate-rules": "legacy ACL rules (before Consul 1.4) are not supported. See docs/tasks/acl.md",
    "connect envoy pipe-bootstrap": "lictor connect envoy starts Envoy itself",
    "keyring": "there is no gossip. To control which hosts may join, change `encrypt` in the agent configuration",
    "license": "Lictor needs no license",
    "namespace": _NO_TENANCY,
    "operator area": "there are no network areas. Use WAN federation: lictor join -wan",
    "operator audit": "there is no audit log. The agent logs requests at -log-level debug",
    "operator license": "Lictor needs no license",
    "operator utilization": "there is no such report. See lictor operator usage",
    "partition": _NO_TENANCY,
    "resource": "use configuration entries instead: lictor config",
    "troubleshoot": "use lictor tap SERVICE to watch calls to a service, and see docs/tasks/troubleshooting.md",
}
"""Reasons by command name."""

FLAGS = {
    "acl from-token": "legacy tokens (before Consul 1.4) are not supported",
    "acl meta": "-json shows every field",
    "acl no-merge": "updates always merge: fields that you omit keep their values",
    "acl token-secret": "legacy tokens (before Consul 1.4) are not supported",
    "acl upgrade-legacy": "legacy tokens (before Consul 1.4) are not supported",
    "ca force-without-cross-signing": "an old root stays trusted until no certificate depends on it",
    "connect envoy-version": "Envoy reports its own version",
    "connect log-level": "use lictor connect -verbose for more detail",
    "connect node-name": "a sidecar runs on the node of its app",
    "connect no-central-config": "configuration entries always apply",
    "connect omit-deprecated-tags": "see docs/reference/metrics.md for the metric names",
    "connect proxy-id": "use -sidecar-for with the service instance's id",
    "connect pprof-addr": "-admin-port serves metrics and statistics",
    "connect register-id": "the sidecar is part of the service's registration (Connect.SidecarService)",
    "debug archive": "the result is always an archive",
    "namespace": "there are no namespaces",
    "operator disable-upgrade-migration": "servers are replaced one by one: docs/tasks/rolling-upgrade.md",
    "operator redundancy-zone-tag": "every server votes",
    "operator upgrade-version-tag": "servers are replaced one by one: docs/tasks/rolling-upgrade.md",
    "partition": "there are no partitions",
    "segment": "there are no network segments",
    "services consumer-partitions": "there are no partitions: use -consumer-peers",
    "services kind": "define the proxy in a service definition file",
    "services socket": "apps must listen on a TCP port",
    "snapshot kvdepth": "list the keys with lictor kv get -keys",
    "snapshot kvdetails": "list the keys with lictor kv get -keys",
    "snapshot kvfilter": "list the keys with lictor kv get -keys",
    "tls additional-name-constraint": "the CA can sign any name, so keep its key safe",
    "tls ca": "use -dir to name the CA's directory",
    "tls cli": "the CLI needs no certificate; it uses an ACL token",
    "tls cluster-id": "the CA is not tied to a cluster",
    "tls days": "the servers renew certificates",
    "tls domain": "certificates are issued for node names",
    "tls key": "use -dir to name the CA's directory",
    "tls name-constraint": "the CA can sign any name, so keep its key safe",
    "wan": "it applies only to members, join, force-leave and rtt",
}
"""Reasons by flag name, optionally prefixed with the command's first word."""


def flag_reason(command: str, flag: str) -> str | None:
    """Return why a Consul flag is not supported; None if Consul has no such flag either."""
    return FLAGS.get(f"{command.partition(' ')[0]} {flag}") or FLAGS.get(flag)


def command_reason(argv: Sequence[str]) -> tuple[str, str] | None:
    """If the arguments begin with an unsupported command, return its name and the reason. Otherwise return None."""
    for count in (3, 2, 1):
        name = " ".join(argv[:count])
        if len(argv) >= count and name in COMMANDS:
            return name, COMMANDS[name]
    return None
