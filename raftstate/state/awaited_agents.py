"""After a rebuild, the backup's client agents are *awaited*: they run, but may not know the new servers yet.

A restore notes that in the output of their ``serfHealth`` checks, where every leader finds it. A heartbeat removes
the note. `node.server.duties.rebuild_grace` decides for how long such an agent stays passing.
"""

from msgspec.structs import replace

from raftstate.model.rows.catalog import ALIVE_OUTPUT, AWAITED_OUTPUT, PASSING, SERF_HEALTH, is_awaited
from raftstate.state import catalog
from raftstate.state.certificate_authority import trust_domain_of
from raftstate.state.exports import SERVERS_SERVICE
from raftstate.state.levels import rules_of
from raftstate.state.step import Step
from raftstate.state.store import Store


def await_agents(step: Step, replaced: Store) -> None:
    """Give the note to exactly the agents that are awaited once a backup has replaced the state."""
    if not rules_of(replaced).restore_awaits_agents:
        return
    is_rebuild = _is_rebuild(step.store, replaced)
    for node in sorted(_client_agents(step.store)):
        check = step.store.checks.rows[node, SERF_HEALTH]
        if check.status != PASSING or check.output not in (ALIVE_OUTPUT, AWAITED_OUTPUT):
            continue
        known = replaced.checks.rows.get((node, SERF_HEALTH))
        awaits = is_rebuild if known is None else is_awaited(known)
        if awaits != is_awaited(check):
            catalog.put_check(step, replace(check, output=AWAITED_OUTPUT if awaits else ALIVE_OUTPUT))


def _is_rebuild(restored: Store, replaced: Store) -> bool:
    """Whether the cluster takes the place of the backup's. One that has only other hosts, as in staging, does not."""
    is_foreign = trust_domain_of(restored) != trust_domain_of(replaced)
    if agents := _client_agents(replaced):
        return is_foreign and not agents.isdisjoint(restored.nodes.rows)
    # The trust domain may come from the configuration.
    return is_foreign or restored.ca_roots.rows.keys().isdisjoint(replaced.ca_roots.rows)


def _client_agents(store: Store) -> set[str]:
    servers = {row.node for row in store.services.by_name.get(SERVERS_SERVICE, {}).values()}
    return {node for node in store.nodes.rows if (node, SERF_HEALTH) in store.checks.rows} - servers
