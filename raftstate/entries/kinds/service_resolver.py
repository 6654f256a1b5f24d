"""``service-resolver``: subsets of a service's instances, redirects, failover and load balancing."""

import re
from collections.abc import Iterator, Mapping
from typing import Any, override

import msgspec

from raftstate.entries.http_validation import TOKEN
from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.schema import Duration, Entry, NamespacedSchema, Problems, Schema, count_problems
from raftstate.entries.unsupported import NO_LOCALITY, NO_SAMENESS_GROUPS
from raftstate.model.proxy.plan import POLICIES
from raftstate.model.values.clusters import cluster_name_problem, cluster_of, qualified_name
from raftstate.model.values.filter import BadFilter, compile_filter
from raftstate.model.wire import Wire


class Subset(Schema, frozen=True):
    """One of a resolver's ``Subsets``."""

    filter: str = ""
    only_passing: bool = False

    @override
    def input_problems(self) -> Problems:
        try:
            compile_filter(self.filter or "Service is not empty")
        except BadFilter as error:
            yield "Filter", str(error)


class Redirect(NamespacedSchema, frozen=True):
    """``Redirect`` of a resolver."""

    service: str = ""
    service_subset: str = ""
    datacenter: str = ""
    peer: str = ""
    sameness_group: str = ""

    @override
    def problems(self) -> Problems:
        if self.sameness_group:
            yield "SamenessGroup", NO_SAMENESS_GROUPS
        for field, value in (("Datacenter", self.datacenter), ("ServiceSubset", self.service_subset)):
            if self.peer and value:
                yield field, "cannot be combined with Peer"

    @override
    def input_problems(self) -> Problems:
        for field, name in (("Datacenter", self.datacenter), ("Peer", self.peer)):
            if problem := cluster_name_problem(name):
                yield field, problem


class Failover(NamespacedSchema, frozen=True):
    """One value of a resolver's ``Failover`` map."""

    service: str = ""
    service_subset: str = ""
    datacenters: tuple[str, ...] | None = None
    targets: tuple[Redirect, ...] | None = None
    sameness_group: str = ""
    policy: dict[str, Any] | None = None

    unsupported_fields = {"Policy": ("failover always follows the order of the targets", ("sequential",))}

    @override
    def problems(self) -> Problems:
        if self.sameness_group:
            yield "SamenessGroup", NO_SAMENESS_GROUPS
        if self.targets and (self.service or self.service_subset or self.datacenters):
            yield "Targets", "cannot be combined with Service, ServiceSubset or Datacenters"
        if not (self.targets or self.service or self.service_subset or self.datacenters):
            yield "", "is empty: set Service, ServiceSubset or Targets"
        yield from count_problems(self.targets, "Targets")

    @override
    def input_problems(self) -> Problems:
        for problem in filter(None, map(cluster_name_problem, self.datacenters or ())):
            yield "Datacenters", problem


class CookieConfig(Schema, frozen=True):
    """The cookie that is generated for a request without one."""

    session: bool = False
    ttl: Duration = 0
    path: str = ""

    @override
    def problems(self) -> Problems:
        if self.session and self.ttl:
            yield "", "a session cookie cannot have a TTL"
        if re.search(r"[\x00-\x20;,\x7f]", self.path):
            yield "Path", "is not a valid cookie path"


class HashPolicySchema(Schema, frozen=True):
    """One of a load balancer's ``HashPolicies``."""

    field: str = ""
    field_value: str = ""
    cookie_config: CookieConfig | None = None
    source_ip: bool = msgspec.field(default=False, name="SourceIP")
    terminal: bool = False

    @override
    def problems(self) -> Problems:
        if self.source_ip:
            if self.field or self.field_value:
                yield "", "SourceIP cannot be combined with Field or FieldValue"
            return
        if self.field not in ("header", "cookie", "query_parameter"):
            yield "Field", f"{self.field!r} is not one of header, cookie, query_parameter"
        if not self.field_value or (self.field != "query_parameter" and not TOKEN.fullmatch(self.field_value)):
            yield "FieldValue", f"must be the name of the {self.field or 'field'}"
        if self.cookie_config is not None and self.field != "cookie":
            yield "CookieConfig", "requires the Field cookie"


class RingConfig(Wire, frozen=True):
    """``RingHashConfig``"""

    minimum_ring_size: int = 1024
    maximum_ring_size: int = 8_388_608


class LeastRequestConfig(Wire, frozen=True):
    """``LeastRequestConfig``"""

    choice_count: int = 2


class LoadBalancer(Schema, frozen=True):
    """``LoadBalancer`` of a resolver."""

    policy: str = ""
    ring_hash_config: RingConfig | None = None
    least_request_config: LeastRequestConfig | None = None
    hash_policies: tuple[HashPolicySchema, ...] | None = None

    @override
    def problems(self) -> Problems:
        if self.policy not in ("", *POLICIES):
            yield "Policy", f"{self.policy!r} is not one of {', '.join(POLICIES)}"
        if (ring := self.ring_hash_config) is not None:
            if self.policy != "ring_hash":
                yield "RingHashConfig", "requires the policy ring_hash"
            if not 1 <= ring.minimum_ring_size <= ring.maximum_ring_size <= 8_388_608:
                yield "RingHashConfig", "sizes must be from 1 to 8388608, and the minimum must not exceed the maximum"
        if self.least_request_config is not None:
            if self.policy != "least_request":
                yield "LeastRequestConfig", "requires the policy least_request"
            if not 2 <= self.least_request_config.choice_count <= 100:
                yield "LeastRequestConfig.ChoiceCount", "must be from 2 to 100"
        if self.hash_policies and self.policy not in ("ring_hash", "maglev"):
            yield "HashPolicies", f"require the policy ring_hash or maglev, not {self.policy or 'no policy'!r}"


class ResolverEntry(Entry, frozen=True):
    """``service-resolver``"""

    connect_timeout: Duration = 0
    request_timeout: Duration = 0
    default_subset: str = ""
    subsets: dict[str, Subset] | None = None
    redirect: Redirect | None = None
    failover: dict[str, Failover] | None = None
    load_balancer: LoadBalancer | None = None
    prioritize_by_locality: dict[str, Any] | None = None

    unsupported_fields = {"PrioritizeByLocality": (NO_LOCALITY, ("failover", "none"))}

    @override
    def problems(self) -> Problems:
        subsets = self.subsets or {}
        yield from count_problems(subsets, "Subsets")
        for subset in subsets:
            if not re.fullmatch(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?", subset):
                yield f"Subsets[{subset[:80]!r}]", "a subset's name must be a DNS label: a-z, 0-9 and '-'"
        if (name := self.default_subset) and name not in subsets:
            yield "DefaultSubset", f"{name!r} is not one of the Subsets ({', '.join(subsets) or 'none are defined'})"
        if (redirect := self.redirect) is not None:
            if not (redirect.service or redirect.service_subset or redirect.datacenter or redirect.peer):
                yield "Redirect", "is empty: set Service or ServiceSubset"
            if self.failover:
                yield "Failover", "cannot be combined with Redirect"
        for subset in self.failover or {}:
            if subset not in ("*", "") and subset not in subsets:
                yield f"Failover[{subset!r}]", "there is no such subset"


def remote_references(resolver: Mapping[str, Any]) -> Iterator[str]:
    """Yield the services in other clusters to which a ``service-resolver`` redirects or fails over."""
    failovers = (resolver.get("Failover") or {}).values()
    targets = (target for failover in failovers for target in failover.get("Targets") or ())
    for item in (resolver.get("Redirect") or {}, *failovers, *targets):
        for datacenter in item.get("Datacenters") or [item.get("Datacenter") or ""]:
            if cluster := cluster_of(datacenter, item.get("Peer") or ""):
                yield qualified_name(item.get("Service") or resolver.get("Name", ""), cluster)


SERVICE_RESOLVER = Kind(
    "service-resolver",
    ResolverEntry,
    read="service",
    write="service",
    declares_service=True,
    destination_fields=("Redirect.Service", "Failover.*.Service", "Failover.*.Targets.Service"),
    editor=EditorHelp(
        label="Service resolver",
        description="Defines subsets of a service's instances, and where traffic fails over when none is healthy.",
        fields={
            "Subsets": "a filter for each subset name",
            "DefaultSubset": "the subset for calls that specify none",
            "Failover": "failover targets for each subset; use * for all subsets",
            "Redirect": "sends all calls to another service",
            "LoadBalancer": "Policy: least_request, round_robin, random, ring_hash, maglev",
        },
        template={
            "DefaultSubset": "v1",
            "Subsets": {
                "v1": {"Filter": "Service.Meta.version == v1"},
                "v2": {"Filter": "Service.Meta.version == v2"},
            },
        },
    ),
)
