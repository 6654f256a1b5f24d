"""What behaves differently after the upgrade from the previous release. Each release replaces these lists."""

from __future__ import annotations

from collections.abc import Iterator

from cli.commands.upgrade import host_changes
from cli.commands.upgrade.inventory import Inventory
from cli.commands.upgrade.retired_defaults import retired_defaults
from cli.commands.upgrade.rules import Affected, Rule, values
from cli.commands.upgrade.wildcard_callers import wildcard_callers
from node.backend.selection.eligibility import Eligibility, eligibility

PREVIOUS_RELEASE = "0.13.0"
"""The oldest release from which a cluster can be upgraded while it runs."""


def _services_that_fail_their_checks(inventory: Inventory) -> Iterator[Affected]:
    """Yield the mesh services that get calls only because failing instances are a last resort."""
    linked = {
        name for _, entry in inventory.entries("terminating-gateway") for name in values(entry, "Services.Name")
    }
    called = [(proxy.destination_service_name, row) for row, proxy in inventory.sidecars if proxy.local_service_port]
    called += [(row.service.service, row) for row in inventory.instances if row.service.service in linked]
    usable = {name for name, row in called if eligibility(row) is not Eligibility.NEVER}
    failing = {name for name, row in called if not row.in_maintenance()}
    for name in sorted(failing - usable):
        change = "all of its instances fail a health check, so it will get no calls"
        yield Affected("service", name, change, "repair the application or its check")


RULES: tuple[Rule, ...] = (
    retired_defaults,
    wildcard_callers,
    _services_that_fail_their_checks,
    *host_changes.RULES,
)

NOTES: tuple[str, ...] = (
    "A service-intentions entry cannot be changed or deleted while an allow for one instance contradicts it.",
    "intentions simulate -detailed-exitcode also fails for what it cannot judge, such as unrecorded paths.",
    "intentions learn and simulate use the calls of seven days by default.",
    "With -detailed-exitcode, every error exits with 1.",
    "An instance that fails a check, or has not passed its TTL check yet, gets no calls even if it is the only one.",
    "An app that returns beside a running sidecar may wait a fifth of its downtime for calls, at most one interval.",
    "Automatic upstream ports skip those of a stopped sidecar, until its instance is deregistered.",
    "A wrapped command without a port that fails leaves its instance critical until its next start.",
    "A binding rule's negated test no longer matches a claim that is not mapped, or a list that is omitted.",
    "With builtin/ext-authz in proxy-defaults, setting a service or a port to tcp also needs mesh:write.",
    "Once the upgrade is finalized, a service-intentions entry with a JWT stays when its last source is deleted.",
    "operator federation promote needs -force if the primary cannot hand over its changes.",
    "Once the upgrade is finalized, a restore keeps the current revocations; only identity restore lifts one.",
    "A token without acl:write can neither see nor undo the changes of keys from before its creation.",
    "An Envoy below 1.39.1 accepts only WebSocket upgrades for its app.",
    "A client agent's HTTPS certificate has only the address from which it connects to the servers.",
    "An upstream calls instances in another spelling only if its own spelling has none.",
    "The initial management token cannot be deleted while a server's configuration has it.",
    "redirect-traffic -app-cgroup for a systemd service or scope works only from within that unit.",
    "lictor apply refuses a plan above 448 KiB that it cannot write in a safe order.",
    "A sidecar that cannot renew its certificate while others can makes no new calls on its open sessions.",
    "lictor import needs -overwrite for the objects that were changed in Lictor since the last import.",
    "A command that lictor connect runs is killed if its sidecar dies.",
    "A search of the history ends after 10 s. YAML aliases and the regular expressions of a filter have limits.",
    "kv import writes up to 64 keys at once, so a refused key also stops the others of its transaction.",
    "kv get and kv delete keep a leading slash if a key is stored only with it. With both keys, kv delete refuses.",
    "A sidecar or gateway that still runs 0.10.0 or older accepts no more calls once its agent is upgraded.",
    "In flags and new health checks, an IPv6 address with a port needs brackets, as in [::1]:8080.",
    "A transaction reads no keys under _lictor/. The events and coordinates there need event:read or node:read.",
    *host_changes.NOTES,
)
