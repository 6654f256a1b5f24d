"""The discovery chain."""

from typing import Any, Literal, NotRequired, TypedDict

from raftstate.model.proxy.plan import Sticky


class ChainResolver(TypedDict):
    """How a target's instances are found."""

    Default: bool
    ConnectTimeout: str
    Target: str
    RequestTimeout: NotRequired[str]
    Failover: NotRequired[dict[str, list[str]]]


class ChainBalancer(TypedDict):
    """The load balancing policy."""

    Policy: str
    RingHashConfig: NotRequired[dict[str, int]]
    LeastRequestConfig: NotRequired[dict[str, int]]
    HashPolicies: NotRequired[list[dict[str, Any]]]


class ChainRoute(TypedDict):
    """Where matching requests go."""

    Definition: dict[str, Any]
    NextNode: str


class ChainSplit(TypedDict):
    """One part of a traffic split."""

    Definition: dict[str, Any]
    Weight: float
    NextNode: str


class ChainNode(TypedDict):
    """A router, a splitter or a resolver."""

    Type: Literal["router", "splitter", "resolver"]
    Name: str
    Routes: NotRequired[list[ChainRoute]]
    Splits: NotRequired[list[ChainSplit]]
    Sticky: NotRequired[Sticky]
    Resolver: NotRequired[ChainResolver]
    LoadBalancer: NotRequired[ChainBalancer]


class ChainTarget(TypedDict):
    """Instances that calls may go to."""

    ID: str
    Service: str
    ServiceSubset: str
    Namespace: str
    Partition: str
    Datacenter: str
    MeshGateway: dict[str, str]
    Subset: dict[str, Any]
    ConnectTimeout: str
    SNI: str
    Name: str
    Peer: NotRequired[str]


class Chain(TypedDict):
    """A compiled discovery chain."""

    ServiceName: str
    Namespace: str
    Partition: str
    Datacenter: str
    Protocol: str
    Default: bool
    StartNode: str
    Nodes: dict[str, ChainNode]
    Targets: dict[str, ChainTarget]
    CustomizationHash: NotRequired[str]
    """Set when the request has overrides. Different overrides give different hashes."""
    Error: NotRequired[str]


class ChainResponse(TypedDict):
    """``/v1/discovery-chain/:service``."""

    Chain: Chain
