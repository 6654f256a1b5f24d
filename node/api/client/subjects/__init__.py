"""The routes that Lictor calls, with one module for each subject."""

from node.api.client.subject import Sender
lazy from node.api.client.subjects.acl import Acl
lazy from node.api.client.subjects.agent import Agent
lazy from node.api.client.subjects.ca import Ca
lazy from node.api.client.subjects.canaries import Canaries
lazy from node.api.client.subjects.catalog import Catalog
lazy from node.api.client.subjects.config import Config
lazy from node.api.client.subjects.events import Events
lazy from node.api.client.subjects.federation import Federation
lazy from node.api.client.subjects.health import Health
lazy from node.api.client.subjects.history import History
lazy from node.api.client.subjects.hosts import Hosts
lazy from node.api.client.subjects.intentions import Intentions
lazy from node.api.client.subjects.keys import Keys
lazy from node.api.client.subjects.kubernetes import Kubernetes
lazy from node.api.client.subjects.kv import Kv
lazy from node.api.client.subjects.mesh import Mesh
lazy from node.api.client.subjects.migration import Migration
lazy from node.api.client.subjects.operator import Operator
lazy from node.api.client.subjects.peerings import Peerings
lazy from node.api.client.subjects.queries import Queries
lazy from node.api.client.subjects.raft import Raft
lazy from node.api.client.subjects.sessions import Sessions
lazy from node.api.client.subjects.snapshots import Snapshots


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
        return Acl(self)

    @property
    def agent(self) -> Agent:
        """The agent itself, and the services and checks that are registered with it."""
        return Agent(self)

    @property
    def ca(self) -> Ca:
        """The mesh's CA, the nodes' CA, revocations and ACME certificates."""
        return Ca(self)

    @property
    def canaries(self) -> Canaries:
        """Canary rollouts."""
        return Canaries(self)

    @property
    def catalog(self) -> Catalog:
        """Nodes, services, their network coordinates, and transactions."""
        return Catalog(self)

    @property
    def config(self) -> Config:
        """Configuration entries, discovery chains, and batches of changes."""
        return Config(self)

    @property
    def events(self) -> Events:
        """User events."""
        return Events(self)

    @property
    def federation(self) -> Federation:
        """Links to other datacenters, and replication."""
        return Federation(self)

    @property
    def health(self) -> Health:
        """The results of health checks."""
        return Health(self)

    @property
    def history(self) -> History:
        """The history of changes, and undo."""
        return History(self)

    @property
    def hosts(self) -> Hosts:
        """Join tokens, and the credentials of hosts."""
        return Hosts(self)

    @property
    def intentions(self) -> Intentions:
        """Intentions."""
        return Intentions(self)

    @property
    def keys(self) -> Keys:
        """The cluster keys, which seal secrets."""
        return Keys(self)

    @property
    def kubernetes(self) -> Kubernetes:
        """What the catalog knows about Kubernetes clusters."""
        return Kubernetes(self)

    @property
    def kv(self) -> Kv:
        """The key/value store."""
        return Kv(self)

    @property
    def mesh(self) -> Mesh:
        """The mesh's live traffic, and its diagnosis."""
        return Mesh(self)

    @property
    def migration(self) -> Migration:
        """Lictor's side of a migration from Consul."""
        return Migration(self)

    @property
    def operator(self) -> Operator:
        """The cluster's settings, upgrades, load and audit log."""
        return Operator(self)

    @property
    def peerings(self) -> Peerings:
        """Peerings, and the services that they share."""
        return Peerings(self)

    @property
    def queries(self) -> Queries:
        """Prepared queries."""
        return Queries(self)

    @property
    def raft(self) -> Raft:
        """The servers: their leader, their Raft peers and autopilot."""
        return Raft(self)

    @property
    def sessions(self) -> Sessions:
        """Sessions, which hold locks."""
        return Sessions(self)

    @property
    def snapshots(self) -> Snapshots:
        """Snapshots, and the record of backups."""
        return Snapshots(self)
