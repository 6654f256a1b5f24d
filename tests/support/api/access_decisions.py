"""The callers and parameters of the recorded access decisions."""

from pathlib import Path

from node.backend.protocol.reports import TapRequest
from node.security.tls.contexts import Peer
from raftstate.model.proxy.traffic import Tap
from raftstate.model.wire import to_msgpack

RECORD = Path(__file__).parents[2] / "data" / "access-decisions.txt"
SERVER, AGENT, REMOTE = (
    Peer("server-2", "server", "dc1"),
    Peer("client-1", "client", "dc1"),
    Peer("", "remote", "dc2"),
)
PARAMS = {"node": "other", "by": "other", "gateway": "web", "request": to_msgpack(TapRequest(Tap("1", "web")))}
