"""The manual's rules for discovery chains, for the entries that sequences write."""

from tests.support.consul.differential.steps import Json

Entries = dict[tuple[str, str], Json]
"""By kind, and name in lower case."""
HTTP = ("http", "http2", "grpc")


class Broken(Exception):
    """A chain does not compile."""


def declared_protocol(entries: Entries, service: str) -> str:
    own = entries.get(("service-defaults", service.lower()), {}).get("Protocol")
    return own or (entries.get(("proxy-defaults", "global"), {}).get("Config") or {}).get("protocol", "")


def references(entry: Json) -> list[Json]:
    """Return the parts of an entry that name a service or a subset."""
    failovers = (entry.get("Failover") or {}).values()
    return [
        *([entry["Redirect"]] if entry.get("Redirect") is not None else []),
        *(target for item in failovers for target in item.get("Targets") or [item]),
        *(entry.get("Splits") or ()),
        *(route["Destination"] for route in entry.get("Routes") or ()),
    ]


class Chain:
    """A service's chain. Raises Broken."""

    def __init__(self, entries: Entries, service: str, domain: str = "", *, mixes_protocols: bool = False) -> None:
        self._entries = entries
        self._service = service
        self._domain = domain
        self._mixes_protocols = mixes_protocols
        self._nodes: Json = {}
        self._targets: Json = {}
        self.protocol = self._protocol_of(service)
        router = self._entry("router", service)
        self._takes_protocol = router is None and self._entry("splitter", service) is not None
        self._start = self._router(router) if router is not None else self._next(service, {})

    def as_json(self) -> Json:
        resolver = self._nodes[self._start].get("Resolver", {})
        is_default = resolver.get("Default") and resolver["Target"] == _target_id(self._service, "")
        parts = {"StartNode": self._start, "Nodes": self._nodes, "Targets": self._targets}
        return {
            "ServiceName": self._service,
            "Datacenter": "dc1",
            "Protocol": self.protocol,
            "Default": is_default,
        } | parts

    def _entry(self, kind: str, service: str) -> Json | None:
        return self._entries.get((f"service-{kind}", service.lower()))

    def _protocol_of(self, service: str) -> str:
        return declared_protocol(self._entries, service) or "tcp"

    def _add(self, kind: str, name: str, **fields: object) -> str:
        self._nodes[f"{kind}:{name}"] = {"Type": kind, "Name": name, **fields}
        return f"{kind}:{name}"

    def _router(self, entry: Json) -> str:
        if self.protocol not in HTTP:
            raise Broken
        routes = []
        for route in (*entry["Routes"], {"Match": {"HTTP": {"PathPrefix": "/"}}, "Destination": {}}):
            node = self._next(self._service, route["Destination"])
            target = self._targets.get(node.removeprefix("resolver:"))
            service = target["Service"] if target else node.removeprefix("splitter:").partition(".")[0]
            destination = {"Service": service, "NumRetries": route["Destination"].get("NumRetries")}
            routes.append({"Definition": {"Match": route["Match"], "Destination": destination}, "NextNode": node})
        return self._add("router", f"{self._service}.default.default", Routes=routes)

    def _next(self, owner: str, reference: Json) -> str:
        service = reference.get("Service") or owner
        if reference.get("ServiceSubset") or self._entry("splitter", service) is None:
            return self._resolver(service, reference.get("ServiceSubset", ""))
        weights: dict[str, float] = {}
        self._split(service, 100, (), weights)
        splits = []
        for node, weight in weights.items():
            target = self._targets[node.removeprefix("resolver:")]
            definition = {"Weight": weight, "Service": target["Service"], "ServiceSubset": target["ServiceSubset"]}
            splits.append({"Definition": definition, "Weight": weight, "NextNode": node})
        return self._add("splitter", f"{service}.default.default", Splits=splits)

    def _split(self, owner: str, share: float, outer: tuple[str, ...], weights: dict[str, float]) -> None:
        if owner in outer:
            raise Broken
        for split in (self._entry("splitter", owner) or {})["Splits"]:
            service = split.get("Service") or owner
            subset = split.get("ServiceSubset", "")
            weight = share * split.get("Weight", 0) / 100
            is_nested = service.lower() != owner.lower() and not subset and self._entry("splitter", service)
            if weight and is_nested:
                self._split(service, weight, (*outer, owner), weights)
            elif weight:
                node = self._resolver(service, subset)
                weights[node] = weights.get(node, 0) + weight

    def _resolver(self, service: str, subset: str) -> str:
        service, subset = self._target(service, subset)
        id = _target_id(service, subset)
        entry = self._entry("resolver", service) or {}
        by_subset = entry.get("Failover") or {}
        failover = by_subset.get(subset, by_subset.get("*"))
        others = []
        for item in (failover.get("Targets") or [failover]) if failover is not None else ():
            other = item.get("Service") or service
            other_subset = item.get("ServiceSubset") or (subset if other == service else "")
            others.append(_target_id(*self._target(other, other_subset)))
        others = [other for other in dict.fromkeys(others) if other != id]
        timeout = entry["ConnectTimeout"] if entry.get("ConnectTimeout", "0s") != "0s" else "5s"
        self._targets[id]["ConnectTimeout"] = timeout
        resolver = {"Default": timeout == "5s" and not others, "ConnectTimeout": timeout, "Target": id}
        return self._add("resolver", id, Resolver=resolver | ({"Failover": {"Targets": others}} if others else {}))

    def _target(self, service: str, subset: str) -> tuple[str, str]:
        """Follow redirects and the default subset."""
        visited = {service}
        while (redirect := (self._entry("resolver", service) or {}).get("Redirect")) is not None:
            if (redirect.get("Service") or service) == service:
                subset = redirect.get("ServiceSubset") or subset
                break
            service = redirect["Service"]
            subset = redirect.get("ServiceSubset", "")
            if service in visited:
                raise Broken
            visited.add(service)
        entry = self._entry("resolver", service) or {}
        subset = subset or entry.get("DefaultSubset", "")
        if subset and subset not in (entry.get("Subsets") or {}):
            raise Broken
        if self._takes_protocol and self._protocol_of(service) in HTTP:
            self.protocol = self._protocol_of(service)
        self._takes_protocol = False
        if self._protocol_of(service) != self.protocol and not self._mixes_protocols:
            raise Broken
        sni = f"{subset}.{service}.default.dc1.internal.{self._domain}".lstrip(".")
        fields = {"Service": service, "ServiceSubset": subset, "Subset": entry["Subsets"][subset] if subset else {}}
        fields |= {"Datacenter": "dc1", "ConnectTimeout": "5s", "SNI": sni, "Name": sni}
        self._targets.setdefault(_target_id(service, subset), {"ID": _target_id(service, subset), **fields})
        return service, subset


def _target_id(service: str, subset: str) -> str:
    return f"{subset}.{service}.default.default.dc1".lstrip(".")


def compiles(entries: Entries, service: str) -> bool:
    try:
        Chain(entries, service)
    except Broken:
        return False
    return True


def splits_http(entries: Entries, service: str) -> bool:
    """Whether a service has an HTTP protocol, perhaps through its splitter."""
    try:
        return Chain(entries, service, mixes_protocols=True).protocol in HTTP
    except Broken:
        return False
