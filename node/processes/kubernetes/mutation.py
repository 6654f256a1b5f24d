"""Adds the sidecar to a pod, as a JSON patch. Pure."""

import copy
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import msgspec

from node.config.definitions.services_and_checks import ServiceDefinition
from node.config.input.scalars import go_bool, whole_number
from node.processes.kubernetes import pod_settings as pods
from node.processes.kubernetes.annotations import INJECTED_LABEL, PREFIX, SERVICE_ANNOTATION, Annotations, Invalid
from node.processes.kubernetes.pod_settings import AppProbe, PodSettings, Upstream
from node.processes.kubernetes.probe_redirects import ignored_probe_fields, named_port, redirect_probes
from node.processes.kubernetes.resources import resources_of
from proxy.redirect import values
from raftstate.model.rows.ports import PORTS_MAX, ServicePort, numbered_port, port_name_problem, ports_from_pairs
from raftstate.model.values.clusters import cluster_name_problem, cluster_of
from raftstate.model.values.pods import SIDECAR_CONTAINER

Json = dict[str, Any]
TOKEN_TTL_S = 3600
_UPSTREAM = re.compile(r"([\w-]+)(?:\.svc(?:\.([\w-]+)\.(dc|peer))?)?:([0-9]{1,5})(?::([\w-]+))?", re.ASCII)
_RESTRICTED = {"allowPrivilegeEscalation": False, "readOnlyRootFilesystem": True}


@dataclass(frozen=True)
class Injection:
    """The injector's own settings."""

    cluster: str
    image: str
    socket_dir: str
    """The directory on each node that has the agent's socket."""
    resources: Json = field(default_factory=dict)
    serves_metrics: bool = False
    """The default of the annotation ``enable-metrics``."""
    by_default: bool = False
    """The default of the annotation ``connect-inject``, which a label on the namespace sets."""


def mutate(pod: Json, injection: Injection, secret: str) -> tuple[list[Json], list[str]]:
    """Return a pod's patch, which is empty if it gets no sidecar, and the warnings for its author. Raises Invalid.

    ``secret`` goes into the paths of life cycle hooks, so that others on the network cannot trigger them.
    """
    metadata = pod.get("metadata") or {}
    spec = copy.deepcopy(pod["spec"])
    annotations = Annotations(metadata.get("annotations") or {})
    containers: list[Json] = [*spec["containers"], *spec.setdefault("initContainers", [])]
    if any(container["name"] == SIDECAR_CONTAINER for container in containers):
        warnings = _adopt_later_containers(spec, containers, secret)
        return _spec_patch(pod["spec"], spec), warnings
    is_requested = annotations.get("connect-inject", go_bool, None)
    if is_requested is False or not (is_requested or injection.by_default):
        return [], []
    if not is_requested and (reason := _exemption(spec)):
        return [], [f"this pod gets no sidecar, because {reason}"]
    _require_injectable(spec, containers)
    probe_warnings = list(ignored_probe_fields(containers))
    settings = _settings(spec, annotations, injection.cluster, dict(redirect_probes(containers, secret)))
    if annotations.get("enable-metrics", go_bool, injection.serves_metrics):
        settings = msgspec.structs.replace(settings, metrics_port=_metrics_port(annotations, settings, containers))
    _add_upstream_variables(containers, settings.upstreams)
    resources, warnings = resources_of(annotations, injection.resources)
    spec["initContainers"][:0] = _containers(settings, injection.image, resources)
    spec["volumes"] = [*spec.get("volumes", ()), *_volumes(injection)]
    warnings += probe_warnings
    warnings += [f"Lictor ignores the annotation {name}" for name in annotations.unread()]
    if settings.service != _account(spec):
        warnings.append(f"{PREFIX}connect-service applies only if the pod's service account has that identity")
    return [*_spec_patch(pod["spec"], spec), *_metadata_patch(metadata, settings)], warnings


def _spec_patch(old: Json, new: Json) -> list[Json]:
    changed = (name for name, value in new.items() if value and value != old.get(name))
    return [{"op": "add", "path": f"/spec/{name}", "value": new[name]} for name in changed]


def _metadata_patch(metadata: Json, settings: PodSettings) -> list[Json]:
    labels = {**(metadata.get("labels") or {}), INJECTED_LABEL: "true"}
    annotations = {**(metadata.get("annotations") or {}), SERVICE_ANNOTATION: settings.service}
    if settings.metrics_port and not any(name.startswith("prometheus.io/") for name in annotations):
        annotations["prometheus.io/scrape"] = "true"
        annotations["prometheus.io/port"] = str(settings.metrics_port)
    return [
        {"op": "add", "path": "/metadata/labels", "value": labels},
        {"op": "add", "path": "/metadata/annotations", "value": annotations},
    ]


def _adopt_later_containers(spec: Json, containers: Sequence[Json], secret: str) -> list[str]:
    """Adapt the containers that other webhooks have added since the injection, and keep their other changes.

    Return the warnings. Raises Invalid.
    """
    own = [item for item in containers if item["name"] in (pods.INIT_CONTAINER, SIDECAR_CONTAINER)]
    others = [item for item in containers if item not in own]
    variables = [variable for item in own for variable in item.get("env", ()) if variable["name"] == pods.VARIABLE]
    try:
        settings = msgspec.json.decode(variables[0]["value"], type=PodSettings)
    except LookupError, ValueError, RecursionError:
        return []  # the pod's author has written this sidecar
    _require_free_ports(others, (*pods.RESERVED_PORTS, settings.metrics_port))
    apps = [item for item in spec["containers"] if item not in own]
    _require_free_ports(apps, [upstream.port for upstream in settings.upstreams], protocols=("TCP",))
    _add_upstream_variables(others, settings.upstreams)
    probe_warnings = list(ignored_probe_fields(others))
    if probes := dict(redirect_probes(others, secret)):
        settings = msgspec.structs.replace(settings, probes=settings.probes | probes)
        for variable in variables:
            variable["value"] = _encode(settings)
    return [*_user_problems(spec, others), *probe_warnings]


def _exemption(spec: Json) -> str:
    """Return why a namespace's label does not apply to a pod; empty if it does."""
    if spec.get("hostNetwork"):
        return "it uses hostNetwork"
    if "windows" in (spec.get("os", {}).get("name"), spec.get("nodeSelector", {}).get("kubernetes.io/os")):
        return "it runs on Windows"
    return ""


def _metrics_port(annotations: Annotations, settings: PodSettings, containers: Sequence[Json]) -> int:
    number = annotations.get("prometheus-scrape-port", whole_number, pods.METRICS_PORT)
    taken = {*pods.RESERVED_PORTS, settings.port}
    taken.update(port["containerPort"] for container in containers for port in container.get("ports", ()))
    taken.update(port.port for port in settings.ports)
    taken.update(upstream.port for upstream in settings.upstreams)
    if number in taken or not 1024 <= number <= 65535:
        raise Invalid(
            f"the sidecar cannot serve metrics on port {number}: set {PREFIX}prometheus-scrape-port to an unused "
            "port from 1024 to 65535"
        )
    return number


def _require_injectable(spec: Json, containers: Sequence[Json]) -> None:
    if spec.get("hostNetwork"):
        raise Invalid("it uses hostNetwork, so its redirection rules would apply to the whole node")
    if problem := next(_user_problems(spec, containers), ""):
        raise Invalid(problem)
    _require_free_ports(containers, pods.RESERVED_PORTS)


def _user_problems(spec: Json, containers: Sequence[Json]) -> Iterator[str]:
    for container in containers:
        context = {**spec.get("securityContext", {}), **container.get("securityContext", {})}
        if context.get("runAsUser") == pods.SIDECAR_UID:
            yield f"{container['name']} runs as the sidecar's user, {pods.SIDECAR_UID}, so it would bypass the mesh"


def _require_free_ports(
    containers: Sequence[Json], needed: Sequence[int], protocols: Sequence[str] = ("TCP", "UDP", "SCTP")
) -> None:
    for container in containers:
        for port in container.get("ports", ()):
            if port["containerPort"] in needed and port.get("protocol", "TCP") in protocols:
                raise Invalid(f"{container['name']} uses port {port['containerPort']}, which the sidecar needs")


def _settings(spec: Json, annotations: Annotations, cluster: str, probes: dict[str, AppProbe]) -> PodSettings:
    if not annotations.get("transparent-proxy", go_bool, True):
        raise Invalid(f"every pod uses the transparent proxy: remove {PREFIX}transparent-proxy, or exclude ports")
    declared = [port for container in spec["containers"] for port in container.get("ports", ())]
    declared = [port for port in declared if port.get("protocol", "TCP") == "TCP"]
    ports = annotations.items("connect-service-port", lambda text: _service_port(text, declared))
    exclude = "transparent-proxy-exclude-"
    settings = PodSettings(
        cluster,
        annotations.get("connect-service", _service_name, _account(spec)),
        port=ports[0].port if ports else next((port["containerPort"] for port in declared), 0),
        ports=(msgspec.structs.replace(ports[0], default=True), *ports[1:]) if ports[1:] else (),
        tags=annotations.items("service-tags", str),
        meta=annotations.meta(),
        weight=annotations.weight(),
        upstreams=annotations.items("connect-service-upstreams", _upstream),
        probes=probes,
        expects_sidecar=annotations.get("connect-inject", go_bool, False),
        exclude_inbound_ports=annotations.items(f"{exclude}inbound-ports", values.port_range),
        exclude_outbound_ports=annotations.items(f"{exclude}outbound-ports", values.port_range),
        exclude_outbound_networks=tuple(map(str, annotations.items(f"{exclude}outbound-cidrs", values.network))),
        exclude_uids=annotations.items(f"{exclude}uids", _uids),
    )
    taken = [*pods.RESERVED_PORTS, settings.port, *(port["containerPort"] for port in declared)]
    for upstream in settings.upstreams:
        if upstream.port in taken:
            raise Invalid(f"the upstream {upstream.service} cannot listen on port {upstream.port}, which is in use")
        taken.append(upstream.port)
    definition = ServiceDefinition(settings.service, port=settings.port, meta=settings.meta, ports=settings.ports)
    if problem := definition.problem():
        raise Invalid(problem)
    return msgspec.structs.replace(settings, declared_ports=_declared_ports(settings.port, declared))


def _account(spec: Json) -> str:
    return str(spec.get("serviceAccountName") or "default")


def _declared_ports(default: int, declared: Sequence[Json]) -> tuple[ServicePort, ...]:
    """Return each number once, the default first. Two containers may use one name for different ports."""
    numbers: dict[str, int] = {}
    for number in dict.fromkeys(filter(None, (default, *(port["containerPort"] for port in declared)))):
        name = next((port.get("name", "") for port in declared if port["containerPort"] == number), "")
        numbers[numbered_port(number) if name in numbers or port_name_problem(name) else name] = number
    return ports_from_pairs(numbers.items())[:PORTS_MAX]


def _service_name(text: str) -> str:
    if "," in text:
        raise ValueError(f"one name: list a service's ports in {PREFIX}connect-service-port")
    return text


def _uids(text: str) -> tuple[int, int]:
    if not text[0].isdigit():  # a name would be looked up in the injector's image
        raise ValueError("a user ID, or a range of IDs")
    return values.uid_range(text)


def _service_port(text: str, declared: Sequence[Json]) -> ServicePort:
    """Parse ``PORT``, or ``PORT:NUMBER`` if callers dial the mesh name at another number."""
    port, _, dialed = text.partition(":")
    return ServicePort(*named_port(port, declared), virtual_port=whole_number(dialed) if dialed else msgspec.UNSET)


def _upstream(text: str) -> Upstream:
    match = _UPSTREAM.fullmatch(text)
    if match is None or not 0 < int(match[4]) < 65536 or cluster_name_problem(name := match[2] or match[5] or ""):
        raise ValueError(
            "SERVICE:PORT, SERVICE:PORT:DATACENTER, SERVICE.svc.NAME.dc:PORT or SERVICE.svc.NAME.peer:PORT"
        )
    return Upstream(match[1], int(match[4]), cluster_of(peer=name) if match[3] == "peer" else cluster_of(name))


def _add_upstream_variables(containers: Sequence[Json], upstreams: Sequence[Upstream]) -> None:
    for container in containers:
        existing = container.get("env", ())
        names = {variable["name"] for variable in existing}
        if missing := [variable for variable in _upstream_variables(upstreams) if variable["name"] not in names]:
            container["env"] = [*missing, *existing]


def _upstream_variables(upstreams: Sequence[Upstream]) -> Iterator[Json]:
    """Yield the variables that Consul sets. The first upstream to a service determines them."""
    ports = {item.service.upper().replace("-", "_"): item.port for item in reversed(upstreams)}
    for name, port in ports.items():
        yield {"name": f"{name}_CONNECT_SERVICE_HOST", "value": "127.0.0.1"}
        yield {"name": f"{name}_CONNECT_SERVICE_PORT", "value": str(port)}


def _encode(settings: PodSettings) -> str:
    """Return the value of the settings' variable, in which Kubernetes would expand ``$(NAME)``."""
    return msgspec.json.encode(settings).decode().replace("$", "\\u0024")


def _containers(settings: PodSettings, image: str, resources: Json) -> list[Json]:
    """Return the init container that loads the rules, and the sidecar, which Kubernetes stops after the others."""
    variable = {"name": pods.VARIABLE, "value": _encode(settings)}
    fields = {"NAME": "metadata.name", "NAMESPACE": "metadata.namespace", "UID": "metadata.uid", "IP": "status.podIP"}
    common = {
        "image": image,
        "workingDir": "/",  # the image's belongs to another user
        "resources": resources,
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }
    init = {
        "name": pods.INIT_CONTAINER,
        "args": ["kubernetes", "init"],
        "env": [variable],
        "securityContext": _root_with("NET_ADMIN"),
    }
    sidecar: Json = {
        "name": SIDECAR_CONTAINER,
        "args": ["kubernetes", "sidecar"],
        "restartPolicy": "Always",
        "env": [
            variable,
            *(
                {"name": f"POD_{name}", "valueFrom": {"fieldRef": {"fieldPath": path}}}
                for name, path in fields.items()
            ),
        ],
        # It opens its packet sockets, and then switches to its own user, which has no capabilities.
        "securityContext": _root_with("NET_ADMIN", "NET_RAW", "SETUID"),
        "volumeMounts": [
            {"name": "lictor-agent", "mountPath": pods.SOCKET_DIR, "readOnly": True},
            {"name": "lictor-jwt", "mountPath": pods.JWT_DIR, "readOnly": True},
            {"name": "lictor-state", "mountPath": pods.STATE_DIR},
        ],
        "startupProbe": _own_probe(pods.READY_PATH, period_s=1, failures=300),
        "livenessProbe": _own_probe(pods.LIVE_PATH, period_s=10, failures=3),
    }
    if settings.metrics_port:
        sidecar["ports"] = [{"name": pods.METRICS_PORT_NAME, "containerPort": settings.metrics_port}]
    return [init | common, sidecar | common]


def _root_with(*capabilities: str) -> Json:
    return {
        "runAsUser": 0,
        "runAsGroup": pods.SIDECAR_UID,
        "runAsNonRoot": False,
        "capabilities": {"drop": ["ALL"], "add": list(capabilities)},
        **_RESTRICTED,
    }


def _own_probe(path: str, *, period_s: int, failures: int) -> Json:
    action = {"path": path, "port": pods.PROBE_PORT}
    return {"httpGet": action, "periodSeconds": period_s, "failureThreshold": failures, "timeoutSeconds": 10}


def _volumes(injection: Injection) -> list[Mapping[str, Any]]:
    token = {"audience": pods.AUDIENCE, "expirationSeconds": TOKEN_TTL_S, "path": "token"}
    return [
        {"name": "lictor-agent", "hostPath": {"path": injection.socket_dir, "type": "DirectoryOrCreate"}},
        {"name": "lictor-jwt", "projected": {"sources": [{"serviceAccountToken": token}]}},
        {"name": "lictor-state", "emptyDir": {"medium": "Memory"}},
    ]
