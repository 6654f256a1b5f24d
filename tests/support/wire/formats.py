"""Everything that Lictor stores or sends to another process, by a name that does not depend on Python names.

Commands, queries, tables, entry kinds, operator RPCs and RPC methods come from their registries. Add a line to
`_MESSAGES` or `_FILES` for a new message or file that no listed type contains.
"""

import importlib
import inspect
import pkgutil
import typing
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, Literal

import msgspec

from cli.compiled import PACKAGES, ROOT
from node.agent import store as agent_store
from node.agent.checks import ttl_states
from node.api.http.endpoints.event import Event
from node.api.http.responses.agent import Coordinate
from node.backend.acl.queries import QUERIES
from node.backend.protocol import call_rpcs, reports, wire
from node.backend.protocol.declarations import RPCS
from node.backend.protocol.enforcement_rpcs import AppliedProxy
from node.backend.rpc import frames
from node.multicluster.federation import messages as link_messages
from node.multicluster.links.messages import WATCH, RemoteRequest, RemoteResult
from node.multicluster.peering import messages as peering_messages
from node.multicluster.peering.token import PeeringToken
from node.observability.history import excerpts, name_index
from node.observability.history.archive import Manifest
from node.processes.startup import configured
from node.security.join_port import discovery
from node.security.tls.consul_certificates import Signature
from node.security.tls.node_ca import NodeCa
from node.security.tls.renewal import CertificateReply
from node.server.acl_management import logins
from node.server.backend import writes
from node.server.membership import rejoin
from node.server.traffic import mesh_traffic
from proxy.identity import renewal
from proxy.workers import ipc
from raftstate.entries.kinds import KINDS
from raftstate.model.proxy import sidecar
from raftstate.model.rows import certificates
from raftstate.model.rows.cluster_settings import ClusterSettings
from raftstate.raft import membership, messages
from raftstate.state import envelope, families, snapshot
from raftstate.state.store import Store
from raftstate.storage import journal_format, snapshot_format

RECORD = Path(__file__).parents[2] / "data" / "wire-schema.json"

_MESSAGES: dict[str, Any] = {
    "raft message": messages.Message,
    "rpc frame": frames.Frame,
    "rpc apply request": wire.ApplyRequest,
    "rpc apply reply": wire.ApplyReply,
    "rpc query request": wire.QueryRequest,
    "rpc query reply": wire.QueryReply,
    "rpc pages request": wire.PagesRequest,
    "rpc pages item": wire.PagesItem,
    "rpc subscribe request": wire.SubscribeRequest,
    "rpc sign request": wire.SignRequest,
    "rpc operator request": wire.OperatorRequest,
    "rpc snapshot save request": wire.SaveRequest,
    "rpc snapshot restore request": wire.RestoreRequest,
    "rpc heartbeat": wire.Heartbeat,
    "rpc heartbeat reply": wire.HeartbeatReply,
    "rpc agents report": wire.AgentsReport,
    "rpc certificate request": wire.CertificateRequest,
    "rpc certificate reply": CertificateReply,
    "rpc join hello": wire.JoinHello,
    "rpc join request": wire.JoinRequest,
    "rpc join reply": wire.JoinReply,
    "link remote request": RemoteRequest,
    "link remote result": RemoteResult,
    "link pong": link_messages.Pong,
    "link membership": link_messages.Membership,
    "link join request": link_messages.LinkJoin,
    "link join offer": link_messages.JoinOffer,
    "link join reply": link_messages.JoinSide,
    "peering exchange": peering_messages.Exchange,
    "peering heartbeat": peering_messages.Heartbeat,
    "peering heartbeat reply": peering_messages.HeartbeatReply,
    "peering request": peering_messages.PeerRequest,
    "peering link report": peering_messages.LinkReport,
    "peering token": PeeringToken,
    "join port greeting": discovery.Greeting,
    "join signature": Signature,
    "oidc login state": logins._State,
    "mesh traffic report": reports.AgentTraffic,
    "applied proxy": AppliedProxy,
    "mesh traffic reply": reports.ReportInstructions,
    "mesh traffic row": mesh_traffic._Row,
    "mesh call evidence": call_rpcs.CallEvidence,
    "mesh call evidence of one server": call_rpcs.ReportedCalls,
    "mesh tap request": reports.TapRequest,
    "mesh tap reply": reports.TapReply,
    "mesh probe request": reports.AgentProbeRequest,
    "mesh probe reply": reports.AgentProbeReply,
    "sidecar stream update": sidecar.SidecarUpdate,
    "sidecar stream reply": sidecar.SidecarAck,
    "mux renewal proof": renewal._Proof,
    "message to worker": ipc.ToWorker,
    "message from worker": ipc.FromWorker,
}

_FILES: dict[str, Any] = {
    "log envelope": envelope.Envelope[Any],
    "log envelope as written": writes._RawEnvelope,
    "log envelope as written with an actor": writes._RawEnvelopeWithActor,
    "log membership": tuple[membership.Member, ...],
    "journal record kind": journal_format.Kind,
    "snapshot file header": snapshot_format.SnapshotHeader,
    "snapshot state header": snapshot._Header,
    "snapshot state end": snapshot._End,
    "history manifest": Manifest,
    "history record as it is indexed": name_index._Record,
    "history record as it is cut": excerpts._Undecoded,
    "observed calls": call_rpcs.RememberedCalls,
    "recovery file": membership.Recovery,
    "rejoin marker": rejoin.Marker,
    "node CA": NodeCa,
    "agent service file": agent_store.SavedService,
    "agent check file": agent_store.SavedCheck,
    "agent TTL states": dict[str, ttl_states.TtlState],
    "agent cluster settings": ClusterSettings,
    "agent configured registrations": configured.Registered,
    "agent leaf certificate": certificates.Leaf,
    "stored event": Event,
    "stored coordinate": Coordinate,
}


def formats() -> dict[str, Any]:
    """Return the type of every format. A name that carries no data of its own has the type None."""
    found = _MESSAGES | _FILES
    found |= {f"command {command.tag()}": command for command in families.handlers()}
    found |= {f"query {name}": _parameters(name) for name in families.queries()}
    found |= {f"query {name} result": spec.result for name, spec in QUERIES.items() if spec.result is not object}
    found |= {f"table {table.name}": table.row_type for table in Store(families.family_tables()).tables()}
    found |= {f"entry {name}": kind.schema for name, kind in KINDS.items()}
    found |= {f"rpc method {name}": None for name in _string_constants(wire)}
    found |= {f"link constant {name}": None for name in (WATCH, *_string_constants(link_messages))}
    found |= {f"peering constant {name}": None for name in _string_constants(peering_messages)}
    found["agent folders"] = Literal[agent_store.SavedService.folder, agent_store.SavedCheck.folder]
    for rpc in structs().intersection(RPCS.values()):
        found[f"verb {rpc.spec.name}"] = rpc
        found[f"verb {rpc.spec.name} result"] = typing.get_args(vars(rpc)["__orig_bases__"][0])[0]
    return found


def structs() -> set[type[msgspec.Struct]]:
    """Return every struct that the product defines."""
    for package in PACKAGES:
        for module in pkgutil.walk_packages([str(ROOT / package)], f"{package}."):
            if not module.name.endswith(".__main__"):
                importlib.import_module(module.name)
    return {cls for cls in _subclasses(msgspec.Struct) if cls.__module__.partition(".")[0] in PACKAGES}


def _subclasses(cls: type[msgspec.Struct]) -> Iterator[type[msgspec.Struct]]:
    for subclass in cls.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)


def _parameters(query: str) -> type[msgspec.Struct]:
    """Return a query's parameters as a struct: callers send them by the names in its function's signature."""
    _store, *parameters = inspect.signature(families.queries()[query]).parameters.values()
    fields = [(one.name, Any) if one.default is one.empty else (one.name, Any, one.default) for one in parameters]
    return msgspec.defstruct(query, fields, kw_only=True, module="query")


def _string_constants(module: ModuleType) -> list[str]:
    return [value for name, value in vars(module).items() if name.isupper() and isinstance(value, str)]
