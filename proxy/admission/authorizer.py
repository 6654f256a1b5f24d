"""Authorization of the connections and requests to one service, including audit mode."""

import logging
import time
from typing import Final

from proxy.admission.callers import REQUEST_TEXT_MAX, Callers
from proxy.authz import Decision, Request
from proxy.authz.intentions import denied_on_tcp_port
from proxy.config.configuration import Configuration
from proxy.logs.limited_log import LimitedLog
from proxy.telemetry.metrics import Metrics
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.rows.intention import AUDIT, ENFORCE
from raftstate.model.values.identity import Identity

log = logging.getLogger("lictor.proxy.inbound")

DECISIONS_MAX: Final = 10_000
"""Maximum cached decisions. Without a limit, the cache would grow as instances come and go under the same policy."""
_UNKNOWN: Final = Decision(False, None, "intentions are not known yet")
_DEREGISTERED: Final = Decision(False, None, "the instance was deregistered, or its ACL token was rejected")


class Authorizer:
    """Authorizes calls against the current intentions, and records denials for diagnostics."""

    def __init__(self, config: Configuration, callers: Callers, metrics: Metrics) -> None:
        self._config = config
        self._callers = callers
        self._metrics = metrics
        self._decisions: dict[tuple[str, str, str], Decision] = {}
        """Keyed by service, instance and cluster, not by certificate, because certificates are renewed often."""
        self._policy_version = -1
        self._records_requests = False
        self._saw_request = False
        self._log = LimitedLog(log)

    def audits(self, identity: Identity) -> bool:
        """Whether audit mode allows this caller's denied calls. It never applies to peers."""
        config = self._config
        return config.mode == AUDIT and config.policy is not None and config.registered and not identity.peer

    def authorize(self, identity: Identity) -> Decision:
        """Decide whether ``identity`` may connect; cached until the policy changes."""
        config = self._config
        if self._policy_version != config.policy_version:
            self._decisions.clear()
            self._policy_version = config.policy_version
            self._apply_mode()
        source = (identity.service, identity.instance, identity.cluster)
        decision = self._decisions.get(source)
        if decision is None:
            if config.policy is None or config.self is None:
                return _UNKNOWN
            if not config.registered:
                return _DEREGISTERED
            decision = config.policy.decide(identity, config.self.service, config.self.service_id)
            if decision.permissions and config.self.port_name and config.self.protocol not in HTTP_PROTOCOLS:
                decision = denied_on_tcp_port(decision, config.self.port_name)
            elif self.audits(identity) and decision.permissions and config.self.protocol not in HTTP_PROTOCOLS:
                # The service is not declared as HTTP, so parsing its traffic could break the connection.
                reason = "its requests cannot be authorized: set the service's protocol to http"
                decision = Decision(False, decision.intention, reason)
            if len(self._decisions) >= DECISIONS_MAX:
                self._decisions.clear()
            self._decisions[source] = decision
        return decision

    def needs_http(self, decision: Decision) -> bool:
        """Whether a connection must be served as HTTP.

        True if the app speaks HTTP, its requests are authorized individually, or JWT claim headers must be stripped.
        """
        me = self._config.self
        if decision.permissions:
            return True
        if self._config.claim_headers:
            return me is None or not any(port.opaque for port in me.ports if port.name == me.port_name)
        return me is not None and me.protocol in HTTP_PROTOCOLS

    def authorize_request(self, identity: Identity, request: Request) -> Decision:
        """Authorize one HTTP request."""
        policy, me = self._config.policy, self._config.self
        if policy is None or me is None:
            return _UNKNOWN
        if not self._saw_request:
            self._saw_request = True
            self._callers.saw_request = True
        decision = policy.decide_request(identity, me.service, me.service_id, request)
        if self._records_requests:
            is_auditing = self.audits(identity)
            if decision.allowed or is_auditing:
                self._callers.recorder.record(identity.name, request, time.time())
            if is_auditing:
                if not decision.allowed:
                    self.audit(identity, decision, request)
                # Without permissions, the request is forwarded unchanged.
                return Decision(True, decision.intention, decision.reason, edit=decision.edit)
        if not decision.allowed and decision.key_wait is None:
            self._callers.record_denied_request(identity.name, decision, request, time.time(), me.port_name)
            if decision.alias:
                line = f"{request.method} {request.path}"[:REQUEST_TEXT_MAX]
                text = f"refused {line!r} from {identity.name} as another spelling: {decision.reason}"
                self._log.warning(f"alias {identity.service}", text)
        return decision

    def audit(self, identity: Identity, decision: Decision, request: Request | None = None) -> None:
        """Count and log a call that only audit mode allows. ``request`` is None for TCP."""
        me = self._config.self
        text = self._callers.record_audited(identity.name, me.service if me else "", decision, request, time.time())
        self._metrics.count("lictor_audited_total", direction="inbound", source=identity.name)
        self._log.warning(f"audit {text}", f"audit mode: allowed a call that would be denied: {text}")

    def _apply_mode(self) -> None:
        """Start or stop recording requests for suggested intentions, as the enforcement mode requires."""
        self._records_requests = self._config.mode != ENFORCE
        if not self._records_requests:
            self._callers.recording_since = None
        elif self._callers.recording_since is None:
            self._callers.recording_since = time.time() if self._callers.saw_request else 0.0
