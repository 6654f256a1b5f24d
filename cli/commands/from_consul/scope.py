"""Checks that an import involves the clusters and datacenters that the user expects."""

from collections.abc import Iterator
from contextlib import suppress
from functools import partial

from cli.api.client import Api
from cli.commands.operator.federation import replication_source
from cli.errors import CliError, Rejected, UsageError, UserFacingError
from node.migration.importing.importer import require_lictor
from node.migration.importing.read import Source
from node.multicluster.consul_fallback import FORWARDED_HEADER
lazy from node.api.client.results import AgentConfig


def without_fallback(new: Api) -> Api:
    """Return a client whose requests never reach Consul. Rejects a ``-datacenter`` that does not run Lictor."""
    api = new.copy_with(headers={FORWARDED_HEADER: "1"}, before_write=partial(require_lictor, new))
    try:
        federated = api.copy_with(datacenter="").catalog.datacenters().fetch() if api.datacenter else []
    except UserFacingError:
        return api  # the import reports that
    if api.datacenter and api.datacenter.lower() not in map(str.lower, federated):
        raise CliError(
            f"no Lictor cluster named {api.datacenter} is federated with the agent at {api.address}. Set -http-addr "
            "to a Lictor agent in that datacenter"
        )
    return api


def datacenters_of(old: Source, new: Api) -> tuple[str, str]:
    """Return the datacenters of both clusters. The old one is assumed to be the same if it is unknown."""
    with suppress(UserFacingError):  # the import itself reports errors
        ours = new.datacenter or new.own_datacenter
        config = _agent_config(old) if isinstance(old, Api) else None
        return (config.get("Datacenter") if config else None) or ours, ours
    return "", ""


def scope_notes(old: Source, new: Api, *, prune: bool) -> Iterator[str]:
    """Yield a note for each other datacenter that is read or changed. The import itself reports errors."""
    with suppress(UserFacingError):
        theirs, ours = datacenters_of(old, new)
        if theirs.lower() != ours.lower():
            yield f"this imports the data of Consul's datacenter {theirs} into datacenter {ours}"
        if primary := replication_source(new):
            action = "writes them, and -prune deletes entries and intentions," if prune else "writes them"
            yield (
                f"datacenter {ours} shares the ACLs, configuration entries and intentions of {primary}. The import "
                f"{action} in every datacenter"
            )


def require_distinct(old: Api, new: Api) -> None:
    """Reject importing a cluster into itself, which happens if the environment still points at the old one."""
    ids = [config.get("NodeID") if config else None for config in map(_agent_config, (old, new))]
    if old.endpoint == new.endpoint or (ids[0] and ids[0] == ids[1]):
        raise UsageError(
            f"lictor import: -from and the agent to write to are the same, {new.address}. Set the address of the "
            "Lictor agent with -http-addr"
        )


def require_same_datacenter(old: Api, new: Api) -> None:
    """Reject publishing services in another datacenter, which would also remove the copies that are there."""
    theirs, ours = (api.datacenter or api.own_datacenter for api in (old, new))
    if theirs.lower() != ours.lower():
        raise UsageError(
            f"lictor import: -from is in datacenter {theirs}, but these are the services of {ours}. Use the address "
            f"of a Consul agent in {ours}"
        )


def _agent_config(api: Api) -> AgentConfig | None:
    """Return an agent's configuration; empty if the token may not read it."""
    try:
        agent = api.copy_with(datacenter="").agent.info().find()
    except Rejected:
        return None
    return agent.get("Config") if agent else None
