"""The operator RPCs for the CAs' schedules, the mesh's old roots, and the external CA that signs its root."""

from typing import Any, NotRequired, TypedDict

from node.backend.protocol.declarations import (
    OPERATOR_READ,
    OPERATOR_WRITE,
    SLOW_S,
    Callers,
    OperatorRpc,
    Retry,
    Reveals,
    Spec,
)
from node.backend.protocol.enforcement_rpcs import ProxyProblem
from raftstate.model.wire import Wire


def _change(name: str) -> Spec:
    return Spec(name, Callers.DATACENTERS, OPERATOR_WRITE, Retry.IDEMPOTENT, on_leader=True, timeout_s=SLOW_S)


MESH = "mesh"
NODE = "node"


class CaSchedule(TypedDict):
    """When a CA expires and is rotated. Times are in seconds since the epoch."""

    Name: str
    """`MESH` or `NODE`."""
    Now: float
    """The servers' median time, so that one wrong clock does not make a CA look expired."""
    Starts: float
    Expires: float
    RotatesAt: float
    Obstacle: str
    """Why it cannot be rotated automatically now; empty if it can."""
    Remedy: str
    PreviousExpires: float
    """The expiry of the CA that an automatic rotation has replaced, while that is trusted; otherwise 0."""
    IsLeaked: NotRequired[bool]
    """For the node CA: whether a live node may still trust one that has leaked."""


class GetCaSchedules(OperatorRpc[list[CaSchedule]], frozen=True):
    """Return one server's view of both CAs. Their certificates are public."""

    spec = Spec("ca.schedules", Callers.DATACENTERS, None, Retry.SAFE, reveals=Reveals.NOTHING, for_any_request=True)


class ReplaceLeakedRoot(OperatorRpc[dict[str, Any]], frozen=True):
    """Like `RotateRoot`, and then end the trust in all older roots as soon as possible."""

    spec = _change("ca.replace_leaked")
    request_id: str = ""
    is_forced: bool = False


class RootRotation(Wire, frozen=True):
    """What has to happen before only the active root is trusted."""

    step: str = ""
    """That of an unfinished `RootLeak`."""
    trusted_until: dict[str, str] = {}
    """By the ID of each old root that has not leaked: the earliest time at which it is retired."""
    is_migrating: bool = False
    """No root is retired during a migration from Consul."""
    proxies: tuple[ProxyProblem, ...] = ()
    clusters: tuple[str, ...] = ()
    """The proxies and the linked clusters that the leader waits for."""


class GetRootRotation(OperatorRpc[RootRotation], frozen=True):
    """Return the leader's view of the old roots."""

    spec = Spec(
        "ca.rotation",
        Callers.DATACENTERS,
        OPERATOR_READ,
        Retry.SAFE,
        on_leader=True,
        reveals=Reveals.CATALOG,
        for_any_request=True,
    )


class RootClients(TypedDict):
    """Who notices when a root is retired early. Each list has the names of services."""

    Envoys: list[str]
    Native: list[str]
    Gateways: list[str]
    """Those that present a certificate of the mesh's CA to their clients."""
    AutoEncrypt: bool
    """Whether agents may serve their API with such a certificate."""


class ListRootClients(OperatorRpc[RootClients], frozen=True):
    """Return them, as far as one server knows."""

    spec = Spec("ca.clients", Callers.DATACENTERS, OPERATOR_WRITE, Retry.SAFE)


class ExternalCaStatus(TypedDict):
    """The external CA's certificate for the active root. Times are in seconds since the epoch; 0 if it has none."""

    Provider: str
    """``vault``, ``manual``, or empty if there is no external CA."""
    Issuer: str
    Expires: float
    """The earliest expiry in the chain."""
    WarnAt: float
    """When the first certificate of the chain gets close to its own expiry."""
    WarnSubject: str
    """That certificate's subject."""
    WarnExpires: float
    """That certificate's expiry."""
    TokenIssued: float
    TokenExpires: float
    """When Vault's token ends despite renewals. Both are 0 if no end is known."""
    NextPending: bool
    """Whether a new root waits for its certificate."""
    Error: str
    """Why the last request to Vault failed, or why the configured Vault is not used yet."""
    ForbiddenHosts: NotRequired[dict[str, list[str]]]
    """By gateway: the hostnames that the chain's name constraints forbid. Absent if there are none."""
    Warnings: NotRequired[list[str]]
    """Only after a change: which certificates do not verify against the new chain."""


class GetExternalCa(OperatorRpc[ExternalCaStatus], frozen=True):
    """Return one server's view of the external CA."""

    spec = Spec("ca.external", Callers.DATACENTERS, OPERATOR_READ, Retry.SAFE, for_any_request=True)


class CreateCaCsr(OperatorRpc[str], frozen=True):
    """Return a CSR for the active root, or for the next one, whose key is created by the first call."""

    spec = _change("ca.csr")
    next: bool = False


class InstallCaChain(OperatorRpc[ExternalCaStatus], frozen=True):
    """Store the chain of the active root, or activate the next root with its chain."""

    spec = _change("ca.install")
    chain: str


class SetVault(OperatorRpc[ExternalCaStatus], frozen=True):
    """Have Vault sign the root from now on. Nothing changes unless its first signature succeeds."""

    spec = _change("ca.set_vault")
    config: dict[str, Any]


class RemoveExternalCa(OperatorRpc[None], frozen=True):
    """Forget Vault's settings, the chain and the next root."""

    spec = _change("ca.remove_external")


class OfferVault(OperatorRpc[None], frozen=True):
    """Pass on this server's configured Vault settings. They apply if the cluster never had an external CA."""

    spec = Spec("ca.offer_vault", Callers.NOBODY, OPERATOR_WRITE, Retry.SAFE)
    config: dict[str, Any]
