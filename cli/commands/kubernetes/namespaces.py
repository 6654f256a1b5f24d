"""Decides which namespaces are routed by Service: new ones at once, and those of 0.5.0 when they are migrated."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

import msgspec

from cli.api.client import Api
from cli.commands.kubernetes.identities import Names, Rename, decide_names, lost_denials
from cli.commands.kubernetes.kubectl import Json, Kubectl
from cli.errors import CliError, UsageError
from cli.terminal.output import name_list, note
from node.processes.kubernetes.annotations import PREFIX, SERVICE_ANNOTATION
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.kubernetes import PodSummary
from raftstate.model.values.pod_identity import Account, Pins, parse_account, pin_problem

_WHERE = "lictor kubernetes setup"
_KINDS = "serviceaccounts,pods,deployments,statefulsets,daemonsets,jobs,cronjobs"


@dataclass(frozen=True)
class Choices:
    """What the operator has asked for."""

    namespaces: Sequence[str]
    migrated: Collection[str] = ()
    names: Names = field(default_factory=dict)
    """From ``-pin`` and ``-unpin``."""
    is_confirmed: bool = False


def parse_names(pins: Mapping[str, str], unpinned: Sequence[str]) -> Names:
    """Return the name that each of these ``NAMESPACE/ACCOUNT`` is to have. Raises UsageError."""
    names = {}
    for reference in (*pins, *unpinned):
        account = parse_account(reference)
        if account is None:
            raise UsageError(f"{_WHERE}: write a service account as NAMESPACE/ACCOUNT, not {reference!r}")
        if account in names:
            raise UsageError(f"{_WHERE}: {account} is given twice")
        if reference in pins and (problem := pin_problem(pins[reference])):
            raise UsageError(f"{_WHERE}: -pin {account}: {problem}")
        names[account] = pins.get(reference, account.identity)
    return names


class Namespaces:
    """A cluster's namespaces before the setup. Every method raises UserFacingError."""

    def __init__(
        self, api: Api, kubectl: Kubectl, cluster: str, routed: Mapping[str, Pins], by_account: Collection[str]
    ) -> None:
        """``by_account``: the namespaces that have the binding rule of 0.5.0."""
        self._api = api
        self._kubectl = kubectl
        self._cluster = cluster
        self._routed = routed
        self._former = set(by_account) - routed.keys()

    def decide(self, choices: Choices) -> dict[str, dict[str, str]]:
        """Return the namespaces to route by Service, with their pins. It prints the effects, and changes nothing."""
        listed = set(choices.namespaces)
        if unlisted := sorted(set(choices.migrated) - listed):
            raise UsageError(f"{_WHERE}: -migrate {unlisted[0]}: list it in -namespaces too")
        migrated = self._former.intersection(choices.migrated)
        # A namespace that is no longer listed keeps its pins, so that listing it again renames nothing.
        kept = {name for name, pins in self._routed.items() if pins or name in listed}
        routed = kept | migrated | (listed - self._former)
        if stray := [account for account in choices.names if account.namespace not in routed]:
            raise UsageError(
                f"{_WHERE}: {stray[0]} needs its namespace in -namespaces, and in -migrate if it is older"
            )
        names = self._names(migrated, choices)
        if migrated:
            self._confirm(migrated, names, is_confirmed=choices.is_confirmed)
        if "default" in routed - self._routed.keys():
            note("Note: in intentions, default/NAME now means a service account. Write a host's service as NAME.")
        if waiting := sorted(listed - routed):
            note(
                f"Note: pods in {name_list(waiting)} are still routed by service account. After upgrading the "
                f"chart, add: -migrate {','.join(waiting)}"
            )
        result: dict[str, dict[str, str]] = {namespace: {} for namespace in sorted(routed)}
        for account, name in sorted(names.items()):
            if account.namespace in routed and name != account.identity:
                result[account.namespace][account.name] = name
        return result

    def _names(self, migrated: Collection[str], choices: Choices) -> Names:
        current = {
            Account(space, account): name for space, pins in self._routed.items() for account, name in pins.items()
        }
        if not (migrated or choices.names):
            return current
        response = self._api.intentions.all().send()
        if response.is_filtered:
            raise CliError("ACLs hide some intentions, so new names could lose a denial: use a management token")
        intentions = msgspec.convert(response.json(), list[Intention])
        for namespace in sorted(self._former) if migrated else ():
            objects = self._kubectl.run("get", _KINDS, f"--namespace={namespace}")["items"]
            current |= former_names(namespace, objects, intentions)
        names = decide_names(current, migrated, choices.names)
        known = (account for account in names if account in current or account.namespace in self._routed)
        changes = (Rename(account, current.get(account, account.identity), names[account]) for account in known)
        self._check_renames([item for item in changes if item.old != item.new], intentions)
        return names

    def _check_renames(self, renames: Sequence[Rename], intentions: Sequence[Intention]) -> None:
        policy = self._api.agent.info().fetch()["DebugConfig"]["DefaultIntentionPolicy"]
        if commands := lost_denials(renames, intentions, default_allow=policy == "allow"):
            for command in commands:
                note(f"  {command}")
            raise CliError(
                "the new names would allow calls that are denied now: first write an intention for each pair above"
            )
        for account, old, new in renames:
            note(f"New pods of {account} get the identity {new}, to which no intention or entry for {old} applies")

    def _confirm(self, migrated: Collection[str], names: Names, *, is_confirmed: bool) -> None:
        for account, name in sorted(names.items()):
            if account.namespace in migrated and name != account.identity:
                note(f"{account} is pinned to the name {name}")
        pods = msgspec.convert(self._api.kubernetes.pods(self._cluster).rows(), list[PodSummary])
        opened = {(pod.service, port) for pod in pods if pod.namespace in migrated for port in pod.further_ports}
        for service, port in sorted(opened):
            note(f"Port {port} of {service} becomes reachable for the callers that its intentions allow")
        if not is_confirmed:
            raise CliError(f"nothing was changed. To migrate {name_list(sorted(migrated))}, repeat this with -yes")


def former_names(namespace: str, objects: Sequence[Json], intentions: Sequence[Intention]) -> Names:
    """Return the names that 0.5.0 gives to the accounts that have injected workloads or intentions. Pure."""
    used = {account for item in objects for account in _injected_accounts(item)}
    mentioned = {row.source_service or row.source_name for row in intentions if not row.source_peer}
    mentioned |= {row.destination_service or row.destination_name for row in intentions}
    names = {}
    for metadata in (item["metadata"] for item in objects if item["kind"] == "ServiceAccount"):
        account = metadata["name"]
        name = metadata.get("annotations", {}).get(f"{PREFIX}service-name", account)
        if (account in used or name in mentioned) and name != "default" and not pin_problem(name):
            names[Account(namespace, account)] = name
    return names


def _injected_accounts(item: Json) -> Iterator[str]:
    """Yield the account of a pod, or of a workload's pods, if they are annotated for injection."""
    spec = item.get("spec", {})
    annotations = item.get("metadata", {}).get("annotations", {})
    if template := spec.get("jobTemplate") or spec.get("template"):
        yield from _injected_accounts(template)
    elif SERVICE_ANNOTATION in annotations or annotations.get(f"{PREFIX}connect-inject", "false") != "false":
        yield spec.get("serviceAccountName", "default")
