"""Points a pod's network probes and life cycle hooks at the sidecar, which runs them. Pure."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from node.processes.kubernetes import pod_settings as pods
from node.processes.kubernetes.annotations import Invalid
from node.processes.kubernetes.pod_settings import AppProbe

Json = dict[str, Any]
HOOK_TIMEOUT_S = 24 * 3600
"""The kubelet limits a hook only by the pod's grace period."""
_PROBES = ("startupProbe", "readinessProbe", "livenessProbe")
_HOOKS = ("postStart", "preStop")
_ACTION_FIELDS = {
    "httpGet": {"host", "port", "path", "scheme", "httpHeaders"},
    "tcpSocket": {"host", "port"},
    "grpc": {"port", "service"},
}
"""The probes and hooks that the sidecar runs, and the fields that it knows."""
_PLAIN_VALUES = (None, "", "HTTP1", "Plaintext")
"""With these, a newer field asks for what the sidecar does anyway."""


class _Handler(NamedTuple):
    """A container's probe or life cycle hook."""

    container: Json
    name: str
    fields: Json
    is_hook: bool

    @property
    def kind(self) -> str:
        """The field of its network action; empty if it has none."""
        kinds = ("httpGet",) if self.is_hook else _ACTION_FIELDS
        return next((kind for kind in kinds if kind in self.fields), "")

    @property
    def description(self) -> str:
        return f"the {self.name} of {self.container['name']}"


def _handlers_to_redirect(containers: Sequence[Json]) -> Iterator[_Handler]:
    """Yield the probes and hooks that are sent to the pod, unless an earlier call has redirected them."""
    for container in containers:
        hooks = container.get("lifecycle", {})
        handlers = [_Handler(container, name, container.get(name, {}), is_hook=False) for name in _PROBES]
        handlers += [_Handler(container, name, hooks.get(name, {}), is_hook=True) for name in _HOOKS]
        for handler in handlers:
            action = handler.fields.get(handler.kind)
            if action and not action.get("host") and action["port"] != pods.PROBE_PORT:
                yield handler


def ignored_probe_fields(containers: Sequence[Json]) -> Iterator[str]:
    """Yield a warning for each field that the sidecar does not follow. Raises Invalid if the probe cannot pass."""
    for handler in _handlers_to_redirect(containers):
        for key, value in handler.fields[handler.kind].items():
            if key in _ACTION_FIELDS[handler.kind] or value in _PLAIN_VALUES:
                continue
            text = f"the sidecar cannot run {handler.description} with {handler.kind}.{key}"
            if value == "TLS":
                raise Invalid(f"{text}: remove that field, or use exec")
            yield f"{text}, and ignores that field: use exec if the app needs it"


def redirect_probes(containers: Sequence[Json], secret: str) -> Iterator[tuple[str, AppProbe]]:
    """Point the containers' network probes and hooks at the sidecar, and yield what it must run for each path."""
    for handler in _handlers_to_redirect(containers):
        prefix = f"/hooks/{secret}" if handler.is_hook else "/probes"
        path = f"{prefix}/{handler.container['name']}/{handler.name}"
        probe = _app_probe(handler)
        del handler.fields[handler.kind]
        handler.fields["httpGet"] = {"path": path, "port": pods.PROBE_PORT}
        yield path, probe


def _app_probe(handler: _Handler) -> AppProbe:
    kind = handler.kind
    action = handler.fields[kind]
    try:
        _, port = named_port(str(action["port"]), handler.container.get("ports", ()))
    except ValueError as error:
        raise Invalid(f"the port in {handler.description} must be {error}") from None
    scheme = {"httpGet": action.get("scheme", "HTTP").lower(), "tcpSocket": "tcp"}.get(kind, kind)
    headers = tuple((item["name"], item["value"]) for item in action.get("httpHeaders", ()))
    target = action.get("path") or action.get("service") or ""
    timeout_s = HOOK_TIMEOUT_S if handler.is_hook else handler.fields.get("timeoutSeconds", 1)
    return AppProbe(scheme, port, target, headers, timeout_s)


def named_port(text: str, declared: Sequence[Json]) -> tuple[str, int]:
    """Return the name and number of a container's port, which is given by either."""
    for port in declared:
        if text in (port.get("name"), str(port["containerPort"])):
            return port.get("name") or f"port-{text}", port["containerPort"]
    if not (text.isascii() and text.isdigit()):
        raise ValueError("a port number, or the name of a container's port")
    return f"port-{text}", int(text)
