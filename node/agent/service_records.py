"""Builds the record of a service and its checks, which is then applied and saved. It changes no registration."""

from collections.abc import Callable

import msgspec

from node.agent.local import NO_ORIGIN, LocalCheck, LocalState, Owner, SidecarOrigin
from node.agent.store import SavedCheck, SavedService
from node.agent.streams.manager import SidecarStreams
from node.backend.acl.tokens import caller_token
from node.config.definitions.services_and_checks import ServiceDefinition
from raftstate.model.proxy.local_sidecars import SHARED_NOTE


class ServiceRecords:
    """The records of one agent's services."""

    def __init__(
        self,
        local: LocalState,
        streams: SidecarStreams,
        default_token: Callable[[], str],
        is_configured_check: Callable[[str], bool],
    ) -> None:
        self._local = local
        self._streams = streams
        self._default_token = default_token
        self._is_configured_check = is_configured_check

    def current(self, service_id: str) -> SavedService | None:
        """Return the record of a service, if it is registered."""
        service = self._local.services.get(service_id)
        if service is None:
            return None
        checks = [check for check in self._local.checks_of(service_id) if not check.standalone]
        return SavedService(
            service.definition,
            tuple(check.definition for check in checks),
            service.token,
            service.origin,
            service.upstream_ports,
            service.port_ranks,
            service.owner,
            {check.row.check_id: check.owner for check in checks},
            service.has_released_ports,
        )

    def merged(
        self,
        definition: ServiceDefinition,
        owner: Owner,
        origin: SidecarOrigin | None,
        *,
        replace_checks: bool,
    ) -> SavedService:
        """Combine a definition with what stays of the earlier registration.

        ``origin`` is None unless a sidecar is registering itself.
        """
        before = self.current(definition.service_id())
        is_bound = origin is not None
        if origin is None and before is not None and before.origin.digest:
            origin = msgspec.structs.replace(before.origin, overridden=True, declared=False)
        if definition.proxy is not None and before is not None and before.service.proxy is not None:
            proxy = definition.proxy.with_ports_of(before.service.proxy)
            definition = msgspec.structs.replace(definition, proxy=proxy)
        owned_checks = self._merged_checks(definition, owner, replace_checks=replace_checks)
        checks = tuple(item.check for item in owned_checks)
        if origin is not None and origin.shared:  # the advice for a sidecar that is down depends on it
            checks = tuple(msgspec.structs.replace(item, notes=item.notes or SHARED_NOTE) for item in checks)
        token = caller_token.get()
        row = definition.to_row(self._local.node)
        return SavedService(
            msgspec.structs.replace(definition, check=None, checks=()),
            checks,
            token="" if token == self._default_token() else token,
            origin=origin or NO_ORIGIN,
            upstream_ports=before.upstream_ports if before is not None else {},
            port_ranks=self._local.claims.ranks(row, before.port_ranks if before else {}, is_bound=is_bound),
            owner=before.owner if is_bound and before is not None else owner,
            check_owners={item.check.check_id: item.owner for item in owned_checks},
            has_released_ports=before is not None and before.has_released_ports,
        )

    def _merged_checks(
        self, definition: ServiceDefinition, owner: Owner, *, replace_checks: bool
    ) -> list[SavedCheck]:
        """Return the checks of a service that is being registered, except the separate ones."""
        service_id = definition.service_id()
        kept = [check for check in self._local.checks_of(service_id) if not check.standalone]
        # Re-registering a connected sidecar, as Nomad does every 30 s, does not change its health.
        if stream_checks := self._streams.definitions.checks_of(service_id):
            definition = msgspec.structs.replace(definition, checks=stream_checks, check=None)
            given = [SavedCheck(check) for check in definition.all_checks()]
        elif self._streams.health.in_grace(service_id):  # the sidecar is about to reconnect
            given = []
            replace_checks = False
        else:
            given = [SavedCheck(check, owner) for check in definition.all_checks()]
        if replace_checks:
            kept = [check for check in kept if owner is Owner.FILE and self._outlasts_files(check)]
        checks = [*(SavedCheck(check.definition, check.owner) for check in kept), *given]
        return list({item.check.check_id: item for item in checks}.values())

    def _outlasts_files(self, check: LocalCheck) -> bool:
        """Whether a check stays although its service's definition in the files lacks it."""
        return check.owner is Owner.API or self._is_configured_check(check.row.check_id)

    def displaced_by(self, saved: SavedService) -> list[LocalCheck]:
        """Return the checks that a registration removes from its service, or takes over from elsewhere."""
        service_id = saved.service.service_id()
        own = {check.row.check_id for check in self._local.checks_of(service_id) if not check.standalone}
        differing = own ^ {check.check_id for check in saved.checks}
        return [self._local.checks[check_id] for check_id in sorted(differing) if check_id in self._local.checks]
