"""Applies the ``Connections`` of a ``request-tests`` entry to new and active calls."""

import math
import time

from proxy.admission.call import Call, LiveCalls
from proxy.config.configuration import Configuration
from proxy.mux import frames
from raftstate.model.proxy.request_tests import BLACKHOLE, RESET, RESET_MARKER, ConnectionFault
from raftstate.model.proxy.traffic import PeerCause


class ConnectionFaults:
    """The faults of one instance's inbound connections."""

    def __init__(self, config: Configuration, live: LiveCalls) -> None:
        self._config = config
        self._live = live
        self.active: list[ConnectionFault] = []

    def update(self) -> None:
        """Follow changes of the entry, and its expiry."""
        me = self._config.self
        entries = [entry for entry in self._config.tests if time.time() < entry.until]
        faults = [fault for entry in entries for fault in entry.connections]
        active = [fault for fault in faults if me is not None and fault.affects_instance(me.service_id)]
        if active != self.active:
            self.active = active
            for call in list(self._live.all):
                self.inject(call)

    def inject(self, call: Call) -> None:
        """Apply the most severe fault that matches a call."""
        faults = [fault for fault in self.active if fault.affects_caller(call.identity.name, call.identity.instance)]
        actions = {fault.action for fault in faults}
        if RESET in actions:
            call.terminate(frames.CANCELLED, RESET_MARKER, PeerCause.INJECTED.value)
        elif BLACKHOLE in actions:
            call.set_delay(math.inf)
        else:
            call.set_delay(max([0.0, *(fault.delay_s for fault in faults)]))
