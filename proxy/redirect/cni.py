"""``consul-cni``: the CNI plugin that Nomad runs for a job with ``transparent_proxy {}``.

It is a chained plugin (https://www.cni.dev/docs/spec/). Nomad passes the ports and users as JSON in the CNI argument
``CONSUL_IPTABLES_CONFIG``, so the plugin needs no agent and no token.
"""

import json
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated, Any

import msgspec

from proxy.redirect import installed, nft, values
from proxy.redirect.nft import RedirectError
from proxy.redirect.rules import Inbound, Redirection, table_name
from raftstate.model.proxy.transparent import DEFAULT_OUTBOUND_PORT

ABOUT = "Lictor's CNI plugin, compatible with consul-cni v1.4.2"
"""Nomad takes the last word as the plugin's version, and requires at least 1.4.2."""
SPEC_VERSIONS = ("0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0")
COMMANDS = ("ADD", "CHECK", "DEL", "GC", "STATUS", "VERSION")
ARGUMENT = "CONSUL_IPTABLES_CONFIG"
TABLE = table_name("cni")
INPUT_BYTES_MAX = 1 << 20
# The specification's error codes; those from 100 are a plugin's own.
BAD_VERSION = 1
BAD_ENVIRONMENT = 4
BAD_JSON = 6
BAD_CONFIGURATION = 7
UNAVAILABLE = 50
RULES_FAILED = 100

_Port = Annotated[int, msgspec.Meta(ge=0, le=65535)]


class CniError(Exception):
    """A failure, with its CNI error code."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code


class _Settings(msgspec.Struct, rename="pascal"):
    """The JSON in ``CONSUL_IPTABLES_CONFIG``."""

    proxy_user: str = msgspec.field(name="ProxyUserID")
    proxy_inbound_port: Annotated[int, msgspec.Meta(ge=1, le=65535)]
    proxy_outbound_port: _Port = 0
    dns_ip: str = msgspec.field(default="", name="ConsulDNSIP")
    dns_port: _Port = msgspec.field(default=0, name="ConsulDNSPort")
    exclude_inbound_ports: list[str] | None = None
    exclude_outbound_ports: list[str] | None = None
    exclude_networks: list[str] | None = msgspec.field(default=None, name="ExcludeOutboundCIDRs")
    exclude_users: list[str] | None = msgspec.field(default=None, name="ExcludeUIDs")


def rules_of(cni_args: str) -> Redirection:
    """Return the rules that ``CNI_ARGS`` asks for. Raises CniError."""
    text = dict(pair.partition("=")[::2] for pair in cni_args.split(";")).get(ARGUMENT)
    if not text:
        raise CniError(BAD_ENVIRONMENT, f"CNI_ARGS has no {ARGUMENT}: this plugin supports Nomad, not Kubernetes")
    try:
        settings = msgspec.json.decode(text, type=_Settings)
    except (ValueError, RecursionError) as error:
        raise CniError(BAD_CONFIGURATION, f"{ARGUMENT} is invalid: {error}") from None
    # Nomad sends -1 for a static port without `to`, or with `to = -1`. No packet has that port.
    inbound = [text for text in settings.exclude_inbound_ports or () if text != "-1"]
    try:
        return Redirection(
            settings.proxy_outbound_port or DEFAULT_OUTBOUND_PORT,
            TABLE,
            exclude_uids=tuple(map(values.uid_range, (settings.proxy_user, *(settings.exclude_users or ())))),
            exclude_outbound_ports=tuple(map(values.port_range, settings.exclude_outbound_ports or ())),
            exclude_outbound_networks=tuple(map(values.network, settings.exclude_networks or ())),
            dns=values.consul_dns(settings.dns_ip, settings.dns_port),
            inbound=Inbound(settings.proxy_inbound_port, exclude_ports=tuple(map(values.port_range, inbound))),
        )
    except ValueError as error:
        raise CniError(BAD_CONFIGURATION, f"{ARGUMENT} has a value that is not {error}: {text[:1000]}") from None


def handle(environment: Mapping[str, str], network: Mapping[str, Any]) -> Any:
    """Run one CNI command, and return its result, if it has one. Raises CniError and RedirectError."""
    command = environment["CNI_COMMAND"]
    netns = environment.get("CNI_NETNS", "")
    version = network.get("cniVersion")
    if command == "VERSION":
        return {"cniVersion": version or SPEC_VERSIONS[-1], "supportedVersions": SPEC_VERSIONS}
    if command not in COMMANDS:
        raise CniError(BAD_ENVIRONMENT, f"CNI_COMMAND {command!r} is not one of {', '.join(COMMANDS)}")
    if version not in SPEC_VERSIONS:
        raise CniError(BAD_VERSION, f"cniVersion {version!r} is not one of {', '.join(SPEC_VERSIONS)}")
    if command in ("ADD", "CHECK") and not _is_namespace(netns):
        raise CniError(BAD_ENVIRONMENT, f"CNI_NETNS {netns!r} is not a container's network namespace")
    if command == "ADD":
        for warning in installed.install(rules_of(environment.get("CNI_ARGS", "")), netns):
            sys.stderr.write(f"Warning: {warning}\n")
        return network.get("prevResult") or {"cniVersion": version}
    if command == "CHECK":
        _check(netns)
    elif command == "STATUS":
        _status()
    elif command == "DEL" and _is_namespace(netns):  # otherwise the rules went away with the namespace
        with suppress(nft.NotInstalled):  # then the rules are Consul's
            installed.uninstall(TABLE, netns)
    return None  # GC has nothing to collect: the plugin keeps nothing outside a namespace


def _check(netns: str) -> None:
    """Fail only if traffic is certainly not redirected, because Nomad then destroys the allocation's network.

    A working allocation may have Consul's rules, or rules for settings that Nomad has since updated in place.
    """
    with suppress(RedirectError):
        if not installed.may_redirect(netns):
            raise CniError(RULES_FAILED, f"the table {TABLE} in {netns} is missing: restart the allocation")


def _status() -> None:
    try:
        for program in nft.PROGRAMS:
            nft.find(program)
    except nft.NotInstalled as error:
        raise CniError(UNAVAILABLE, str(error)) from None


def _is_namespace(path: str) -> bool:
    """Whether a path is a namespace other than our own. After an unmount, an ordinary file may be left there."""
    try:
        theirs = os.stat(path)
        ours = os.stat("/proc/self/ns/net")
    except OSError:
        return False
    return theirs.st_dev == ours.st_dev and theirs.st_ino != ours.st_ino


def _read_network() -> dict[str, Any]:
    try:
        return msgspec.json.decode(sys.stdin.buffer.read(INPUT_BYTES_MAX) or b"{}", type=dict[str, Any])
    except (ValueError, RecursionError) as error:
        raise CniError(BAD_JSON, f"the network configuration on stdin is invalid: {error}") from None


def main() -> int:
    """Entry point: print the result or the error as JSON, and return the exit code."""
    if not os.environ.get("CNI_COMMAND"):
        sys.stderr.write(ABOUT + "\n")
        return 0
    network: dict[str, Any] = {}
    try:
        network = _read_network()
        if (result := handle(os.environ, network)) is not None:
            json.dump(result, sys.stdout)
    except (CniError, RedirectError) as error:
        code = error.code if isinstance(error, CniError) else RULES_FAILED
        json.dump(
            {"cniVersion": network.get("cniVersion", SPEC_VERSIONS[-1]), "code": code, "msg": str(error)}, sys.stdout
        )
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
