"""The tags of Envoy's metrics: the user's, and Consul's for the source and the destination. Pure.

Envoy takes a tag's value from the second group of a pattern, which it matches against a metric's name. It cuts the
first group out of that name. Our patterns leave the first group empty, so that they rename no metric.

The name of a cluster's metric has one of three forms, and then continues with the statistic:

=========  ==========================================================================================
plain      ``cluster.upstream_NAME.``
routed     ``cluster.upstream_NAME|[SUBSET.]SERVICE.default.default.DATACENTER.``, or ``.external.PEER.``
Consul's   ``cluster.[SUBSET.]SERVICE.default.DATACENTER.internal.ID.consul.``, or ``.PEER.external.``
=========  ==========================================================================================

The agent uses the last form with ``envoy_metric_names = "consul"`` (:mod:`node.api.envoy.metric_names`).
Otherwise only the service is tagged. Envoy's main thread tries each pattern on each metric of a new cluster, so
even a pattern that never matches slows down the loading of upstreams.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from node.processes.sidecar.errors import SidecarError

Tag = dict[str, str]
"""Envoy's ``TagSpecifier``."""

_TAG_NAME_IN_YAML = re.compile(r"""\btag(?:_n|N)ame["']?\s*:\s*["']?([\w.-]+)""")
_PART = r"[^.]+"
_SUBSET = rf"(?:{_PART}\.)?"
_ROUTED = r"upstream_[^|]*\|"
_ROUTED_SERVICE = rf"{_PART}\.default\.default\."
_DOMAIN = rf"\.{_PART}\.consul\."
_SCOPE = rf"{_PART}\.(?:internal|external)"
_CONSUL_SERVICE = rf"{_PART}\.default\.{_SCOPE}{_DOMAIN}"
_TO_SCOPE = rf"{_SUBSET}{_PART}\.default\."
_BEFORE_ROUTED_SERVICE = rf"{_ROUTED}{_SUBSET}(?={_ROUTED_SERVICE})"
_BEFORE_CONSUL_VALUE = {
    "service": rf"{_SUBSET}(?={_CONSUL_SERVICE})",
    "service_subset": rf"(?={_PART}\.{_CONSUL_SERVICE})",
    "namespace": rf"{_SUBSET}(?={_CONSUL_SERVICE}){_PART}\.",
    "datacenter": rf"{_TO_SCOPE}(?={_PART}\.internal{_DOMAIN})",
    "peer": rf"{_TO_SCOPE}(?={_PART}\.external{_DOMAIN})",
    "routing_type": rf"{_TO_SCOPE}(?={_SCOPE}{_DOMAIN}){_PART}\.",
    "trust_domain": rf"{_TO_SCOPE}{_SCOPE}\.(?={_PART}\.consul\.)",
}
"""By destination tag: what precedes its value in a name of Consul's form."""
_TARGET = rf"^cluster\.()({_TO_SCOPE}{_PART})\.(?:internal|external){_DOMAIN}"
_FULL_TARGET = rf"^cluster\.(({_TO_SCOPE}{_SCOPE}\.{_PART})\.consul\.)"
"""The only pattern that cuts. It removes the whole of a name in Consul's form."""


def stats_tags(
    registration: Mapping[str, Any],
    datacenter: str,
    configured: object,
    *,
    consul_names: bool = False,
    envoy_arguments: Sequence[str] = (),
) -> list[Tag]:
    """Return a sidecar's tags. ``configured`` is ``envoy_stats_tags``. Raises SidecarError.

    The first tag of each name is kept, because Prometheus rejects a whole page if a series repeats a label.
    Envoy appends the tags of its ``--config-yaml`` to these, so their names are left out.
    """
    proxy = registration["Proxy"]
    tags = [
        *_configured_tags(configured),
        *_source_tags(proxy["DestinationServiceName"], datacenter),
        *_destination_tags(proxy, consul_names=consul_names),
    ]
    by_label: dict[str, Tag] = {}
    for tag in tags:
        by_label.setdefault(_label(tag["tag_name"]), tag)
    for name in _TAG_NAME_IN_YAML.findall(" ".join(envoy_arguments)):
        by_label.pop(_label(name), None)
    return list(by_label.values())


def _label(tag_name: str) -> str:
    return re.sub(r"\W", "_", tag_name, flags=re.ASCII)


def _configured_tags(configured: object) -> list[Tag]:
    """As in Consul, a name alone has the value 1. A name with capitals also gets Consul's lower-case spelling."""
    tags = []
    for item in configured if isinstance(configured, list) else filter(None, [configured]):
        name, equals, value = str(item).partition("=")
        if not name:
            raise SidecarError(f"envoy_stats_tags: {item!r} is neither NAME nor NAME=VALUE")
        tags.append({"tag_name": name, "fixed_value": value if equals else "1"})
    return [*tags, *(tag | {"tag_name": tag["tag_name"].lower()} for tag in tags)]


def _source_tags(service: str, datacenter: str) -> list[Tag]:
    values = {
        "local_cluster": service,
        "consul.source.service": service,
        "consul.source.namespace": "default",
        "consul.source.partition": "default",
        "consul.source.datacenter": datacenter,
    }
    return [{"tag_name": name, "fixed_value": value} for name, value in values.items() if value]


def _destination_tags(proxy: Mapping[str, Any], *, consul_names: bool) -> list[Tag]:
    plain, service = _plain_upstream(proxy)
    forms = [{"service": _BEFORE_ROUTED_SERVICE}, _BEFORE_CONSUL_VALUE if consul_names else {}, {"service": plain}]
    patterns = {}
    for name in _BEFORE_CONSUL_VALUE:
        if before := "|".join(form[name] for form in forms if name in form):
            value = service if name == "service" else _PART
            patterns[f"destination.{name}"] = rf"^cluster\.()(?:{before})({value})"
    if consul_names:
        patterns |= {"destination.target": _TARGET, "destination.full_target": _FULL_TARGET}
    patterns["upstream.service"] = rf"^(?:tcp|http)\.(){plain}({service})"
    return [{"tag_name": f"consul.{name}", "regex": pattern} for name, pattern in patterns.items()]


def _plain_upstream(proxy: Mapping[str, Any]) -> tuple[str, str]:
    """Return the patterns for what precedes the service in a plain name, and for the service.

    An upstream's name may be longer than its service's, as in ``api-dc2``. If it is unrelated, the metric's name
    lacks the service, and gets no tag.
    """
    before = r"upstream_(?![^|]*[| ])"  # the name of an authorization server's upstream has spaces
    services = []
    for upstream in proxy.get("Upstreams") or ():
        service = upstream.get("DestinationName") or ""
        name = upstream.get("UpstreamName") or service
        if not name.startswith(service):
            before += rf"(?!{re.escape(name)}\.)"
        elif service and (name != service or "." in service):
            services.append(rf"{re.escape(service)}(?={re.escape(name.removeprefix(service))}\.)")
    transparent = r"[^|]+?(?=\.virtual[._/])"
    return before, "|".join([*services, transparent, r"[^./]+"])
