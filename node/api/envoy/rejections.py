"""Tracks the resources that one Envoy has rejected (NACKed), and fails closed if they revoke access. Pure.

An Envoy that rejects a resource keeps the previous version, with all the access that it granted. This module
therefore remembers what each accepted resource permits. If Envoy rejects an update that
revokes access, it is sent a filter that denies the affected callers, or its mesh listener is removed.
"""

import logging
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

from node.api.envoy import shared_code, tcp_proxies, types
from node.api.envoy.callers import Caller, CallerAccess
from node.api.envoy.delta import PENDING_MAX, Push
from node.api.envoy.resources import Resources, version_of

log = logging.getLogger("lictor.xds")

SUMMARY_CHARS_MAX = 500
"""Maximum length of the text about rejected resources in the sidecar's check."""
REASON_CHARS_MAX = 400
LOGGED_CHARS_MAX = 2000
"""Maximum length of an Envoy's error message in reports, and in the log."""
_REGEX_TOO_LONG = "max program size"
"""Part of the error from an Envoy whose bootstrap allows only short regular expressions."""
_RBAC_TYPES = types.NETWORK_RBAC_TYPE, types.HTTP_RBAC_TYPE
_MESH = types.LISTENER, types.MESH_LISTENER

Key = tuple[str, str]
"""Type URL and name of a resource."""


class _SentResource(NamedTuple):
    """A resource as sent, with the permissions that it grants."""

    resource: dict[str, Any]
    access: CallerAccess | None
    """None if the resource admits no caller."""


class Rejections:
    """One Envoy's rejected resources during a stream."""

    def __init__(self, sidecar_id: str) -> None:
        self._sidecar_id = sidecar_id
        self.rejected: dict[Key, str] = {}
        """The resources that Envoy currently rejects, with its error messages."""
        self.count = 0
        """How many resources Envoy has rejected."""
        self.resumed_access: CallerAccess | None = None
        """The permissions granted by the resources that Envoy kept from an earlier stream; None if they are
        unknown."""
        self._unacknowledged: dict[Key, dict[str, _SentResource]] = {}
        """By type and nonce: resources that are awaiting an ACK or NACK."""
        self._accepted: dict[Key, _SentResource] = {}
        self._fallbacks: dict[str, tuple[str, _SentResource]] = {}
        """By filter configuration name: the rejected version, and the fallback that is sent instead."""
        self._listener_blockers: dict[Key, str] = {}
        """Rejected resources, with their versions, that caused a listener to be removed."""

    def record_push(self, push: Push, resources: Mapping[str, dict[str, Any]], access: CallerAccess | None) -> None:
        """Record a push. ``access`` are the permissions of the configuration that it belongs to."""
        sent = {
            name: self._fallbacks[name][1] if name in self._fallbacks else _SentResource(resources[name], access)
            for name in push.send
            if _controls_access((push.type_url, name))
        }
        if sent:
            self._unacknowledged[push.type_url, push.nonce] = sent
            if len(self._unacknowledged) > PENDING_MAX:
                del self._unacknowledged[next(iter(self._unacknowledged))]

    def accept(self, type_url: str, nonce: str, names: Iterable[str]) -> bool:
        """Record an ACK. Return whether a removed listener can be restored as a result."""
        sent = self._unacknowledged.pop((type_url, nonce), {})
        listener_restored = False
        for name in names:
            key = type_url, name
            if name in sent:
                self._accepted[key] = sent[name]
            if not (type_url == types.EXTENSION and name in self._fallbacks):
                self.rejected.pop(key, None)
                listener_restored |= self._listener_blockers.pop(key, None) is not None
        return listener_restored

    def reject(self, type_url: str, names: Collection[str], message: str) -> None:
        """Record a NACK."""
        self.count += len(names)
        if _REGEX_TOO_LONG in message:
            message = (
                "restart it with a new bootstrap (lictor connect envoy), which allows longer regular expressions: "
                f"{message}"
            )
        reason = _shortened(" ".join(message.split()), REASON_CHARS_MAX)
        if all(self.rejected.get((type_url, name)) == reason for name in names):
            return  # already reported
        self.rejected.update({(type_url, name): reason for name in names})
        log.error(
            "Envoy of %s rejected %s %s and keeps its previous version, if any: %s",
            self._sidecar_id, type_url.rpartition(".")[2], ", ".join(names), _shortened(message, LOGGED_CHARS_MAX),
        )  # fmt: skip

    def fail_closed(
        self, type_url: str, names: Iterable[str], resources: Resources, access: CallerAccess | None
    ) -> bool:
        """Replace rejected resources whose previous version would keep granting revoked access.

        ``resources`` and ``access`` are the current ones. Returns whether :meth:`apply_fallbacks` must run.
        """
        changed = False
        for name in names:
            key = (type_url, name)
            resource = resources.get(type_url, {}).get(name)
            if (
                resource is None
                or not _controls_access(key)
                or name in self._fallbacks
                or key in self._listener_blockers
            ):
                continue
            accepted = self._accepted.get(key)
            revokes = self._revokes(key, resource, accepted, access)
            if type_url == types.EXTENSION and resource["typed_config"]["@type"] in _RBAC_TYPES:
                # Send a fallback even if no access is revoked, because Envoy rejects any listener that uses a
                # rejected filter.
                fallback = _SentResource(deny_all(resource), None) if revokes else accepted
                if fallback is None:
                    continue
                self._fallbacks[name] = version_of(resource), fallback
                self._listener_blockers.pop(_MESH, None)  # it may have been rejected because of this filter
            elif revokes:
                self._listener_blockers[key] = version_of(resource)
            else:
                continue
            if revokes:
                log.error(
                    "Envoy of %s denies all callers covered by %s until it accepts that resource",
                    self._sidecar_id,
                    name,
                )
            changed = True
        return changed

    def _revokes(
        self, key: Key, resource: dict[str, Any], accepted_version: _SentResource | None, access: CallerAccess | None
    ) -> bool:
        """Whether a resource revokes access that Envoy still grants. If in doubt, return True."""
        if key[1].startswith(types.EXPOSED) or shared_code.holds_code(*key):  # old code may trust forged headers
            return accepted_version is None or accepted_version.resource != resource
        if accepted_version is not None and accepted_version.access is None:
            return False
        before = self.resumed_access if accepted_version is None else accepted_version.access
        if before is None or access is None:
            return True
        caller = Caller(_service(key), "")
        origin = types.origin_of(key[1])
        if not origin and access.revokes_from(before, caller):
            return True
        origins = before.remote.keys() if key == _MESH else before.remote.keys() & {origin}
        return any(
            item not in access.remote or access.remote[item].revokes_from(before.remote[item], caller)
            for item in origins
        )

    def apply_fallbacks(self, resources: Resources) -> None:
        """Apply the fallbacks to a new configuration that still contains the rejected resources."""
        filters = resources[types.EXTENSION]
        for name, (version, fallback) in list(self._fallbacks.items()):
            if name in filters and version_of(filters[name]) == version:
                filters[name] = fallback.resource
            else:
                del self._fallbacks[name]
        for (url, name), version in list(self._listener_blockers.items()):
            resource = resources[url].get(name)
            if resource is None or version_of(resource) != version:
                del self._listener_blockers[url, name]
        deleted = [key for key in self.rejected if key[1] not in resources.get(key[0], {})]
        for key in deleted:
            del self.rejected[key]
        for key in [
            key for key in self._accepted if key[1].startswith(types.TCP_ADMISSION) and key[1] not in filters
        ]:
            del self._accepted[key]  # these names come and go with the callers
        for url, name in self._listener_blockers:
            listener = name if url == types.LISTENER else types.MESH_LISTENER
            resources[types.LISTENER].pop(listener, None)

    def to_resend(self) -> list[Key]:
        """Return the rejected resources to resend, because the cause, such as a port in use, may be gone.

        Filter configurations are excluded: when Envoy receives a rejected one again, it ACKs it but keeps using the
        previous version.
        """
        for key in [item for item in self._listener_blockers if item[0] == types.LISTENER]:
            del self._listener_blockers[key]
        return [key for key in self.rejected if key[0] != types.EXTENSION]

    def errors(self) -> list[tuple[Key, str]]:
        """Return the rejected resources, each with a description that includes Envoy's error message."""
        rejected = self.rejected.copy()  # the session may be compiling in a thread
        return [(key, f"{key[0].rpartition('.')[2]} {key[1]}: {reason}") for key, reason in rejected.items()]


def _shortened(message: str, length: int) -> str:
    """Cut out the middle of a long message. Envoy may quote the whole resource before it gives the reason."""
    half = length // 2
    return message if len(message) <= length else f"{message[:half]} ... {message[-half:]}"


def _controls_access(key: Key) -> bool:
    """Whether this resource affects which callers are allowed."""
    if key[1].startswith(tcp_proxies.PREFIX):
        return False
    if shared_code.holds_code(*key):
        return True
    return key[0] == types.EXTENSION or key == _MESH or key[1].startswith((types.EXPOSED, types.INBOUND_TRUST_SECRET))


def _service(key: Key) -> str:
    """Return the service whose callers a resource concerns; empty for all."""
    return types.service_of(key[1]) if key[0] == types.EXTENSION else ""


def deny_all(resource: dict[str, Any]) -> dict[str, Any]:
    """Return an RBAC filter configuration that allows nothing."""
    config = resource["typed_config"]
    fields = {name: config[name] for name in ("@type", "stat_prefix") if name in config}
    return {"name": resource["name"], "typed_config": {**fields, "rules": {"action": "ALLOW"}}}
