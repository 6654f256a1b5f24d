"""The routes that Lictor calls, with one module for each subject."""

from __future__ import annotations

from typing import TYPE_CHECKING

from node.api.client.subject import Sender

if TYPE_CHECKING:
    from node.api.client.subjects.acl import Acl
    from node.api.client.subjects.agent import Agent
    from node.api.client.subjects.ca import Ca
    from node.api.client.subjects.canaries import Canaries
    from node.api.client.subjects.catalog import Catalog
    from node.api.client.subjects.config import Config
    from node.api.client.subjects.events import Events
    from node.api.client.subjects.federation import Federation
    from node.api.client.subjects.health import Health
    from node.api.client.subjects.history import History
    from node.api.client.subjects.hosts import Hosts
    from node.api.client.subjects.intentions import Intentions
    from node.api.client.subjects.keys import Keys
    from node.api.client.subjects.kubernetes import Kubernetes
    from node.api.client.subjects.kv import Kv
    from node.api.client.subjects.mesh import Mesh
    from node.api.client.subjects.migration import Migration
    from node.api.client.subjects.operator import Operator
    from node.api.client.subjects.peerings import Peerings
    from node.api.client.subjects.queries import Queries
    from node.api.client.subjects.raft import Raft
    from node.api.client.subjects.sessions import Sessions
    from node.api.client.subjects.snapshots import Snapshots


class Subjects(Sender):
    """A subject is imported when it is first used, because imports take most of a command's time."""

    def load_subjects(self) -> None:
        """Import all subjects. A process that keeps running must do so, because pip replaces the code under it."""
        for name, member in vars(Subjects).items():
            if isinstance(member, property):
                getattr(self, name)

    @property
    def acl(self) -> Acl:
        """Tokens, policies, roles, auth methods, binding rules and logins."""
        from node.api.client.subjects.acl import Acl

        return Acl(self)

    @property
    def agent(self) -> Agent:
        """The agent itself, and the services and checks that are registered with it."""
        from node.api.client.subjects.agent import Agent

        return Agent(self)

    @property
    def ca(self) -> Ca:
        """The mesh's CA, the nodes' CA, revocations and ACME certificates."""
        from node.api.client.subjects.ca import Ca

        return Ca(self)

    @property
    def canaries(self) -> Canaries:
        """Canary rollouts."""
        from node.api.client.subjects.canaries import Canaries

        return Canaries(self)

    @property
    def catalog(self) -> Catalog:
        """Nodes, services, their network coordinates, and transactions."""
        from node.api.client.subjects.catalog import Catalog

        return Catalog(self)

    @property
    def config(self) -> Config:
        """Configuration entries, discovery chains, and batches of changes."""
        from node.api.client.subjects.config import Config

        return Config(self)

    @property
    def events(self) -> Events:
        """User events."""
        from node.api.client.subjects.events import Events

        return Events(self)

    @property
    def federation(self) -> Federation:
        """Links to other datacenters, and replication."""
        from node.api.client.subjects.federation import Federation

        return Federation(self)

    @property
    def health(self) -> Health:
        """The results of health checks."""
        from node.api.client.subjects.health import Health

        return Health(self)

    @property
    def history(self) -> History:
        """The history of changes, and undo."""
        from node.api.client.subjects.history import History

        return History(self)

    @property
    def hosts(self) -> Hosts:
        """Join tokens, and the credentials of hosts."""
        from node.api.client.subjects.hosts import Hosts

        return Hosts(self)

    @property
    def intentions(self) -> Intentions:
        """Intentions."""
        from node.api.client.subjects.intentions import Intentions

        return Intentions(self)

    @property
    def keys(self) -> Keys:
        """The cluster keys, which seal secrets."""
        from node.api.client.subjects.keys import Keys

        return Keys(self)

    @property
    def kubernetes(self) -> Kubernetes:
        """What the catalog knows about Kubernetes clusters."""
        from node.api.client.subjects.kubernetes import Kubernetes

        return Kubernetes(self)

    @property
    def kv(self) -> Kv:
        """The key/value store."""
        from node.api.client.subjects.kv import Kv

        return Kv(self)

    @property
    def mesh(self) -> Mesh:
        """The mesh's live traffic, and its diagnosis."""
        from node.api.client.subjects.mesh import Mesh

        return Mesh(self)

    @property
    def migration(self) -> Migration:
        """Lictor's side of a migration from Consul."""
        from node.api.client.subjects.migration import Migration

        return Migration(self)

    @property
    def operator(self) -> Operator:
        """The cluster's settings, upgrades, load and audit log."""
        from node.api.client.subjects.operator import Operator

        return Operator(self)

    @property
    def peerings(self) -> Peerings:
        """Peerings, and the services that they share."""
        from node.api.client.subjects.peerings import Peerings

        return Peerings(self)

    @property
    def queries(self) -> Queries:
        """Prepared queries."""
        from node.api.client.subjects.queries import Queries

        return Queries(self)

    @property
    def raft(self) -> Raft:
        """The servers: their leader, their Raft peers and autopilot."""
        from node.api.client.subjects.raft import Raft

        return Raft(self)

    @property
    def sessions(self) -> Sessions:
        """Sessions, which hold locks."""
        from node.api.client.subjects.sessions import Sessions

        return Sessions(self)

    @property
    def snapshots(self) -> Snapshots:
        """Snapshots, and the record of backups."""
        from node.api.client.subjects.snapshots import Snapshots

        return Snapshots(self)
