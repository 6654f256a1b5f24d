"""A sidecar's unit waits for its registration, which may come late or never, instead of restarting in a loop."""

import time

from node.api.client.client import ApiClient
from node.host.process_state.records import RECORDER
from node.host.service_manager import inherited_sockets, notify
from node.processes.sidecar.registered import fetch_registration
from node.processes.sidecar.successor import get_predecessor
from proxy.logs.console import note
from raftstate.model.rows.catalog import SIDECAR_SUFFIX

POLL_S = 1.0
STARTUP_POLLS = 5
"""For so many polls the unit still counts as starting, because an agent registers its files' services at boot."""


def await_registration(api: ApiClient, instance: str) -> None:
    """Wait until an instance's sidecar is registered. A reload does not wait. Raises UserFacingError."""
    sidecar_id = instance + SIDECAR_SUFFIX
    if get_predecessor() is not None or fetch_registration(api, sidecar_id) is not None:
        return
    polls = 0
    while sidecar_id not in api.agent.services().fetch():  # the agent would log each 404
        if polls == STARTUP_POLLS:
            _become_idle(instance)
        polls += 1
        time.sleep(POLL_S)
    notify("STATUS=")


def _become_idle(instance: str) -> None:
    """Free the ports of the previous process, and stop holding up the units that start after this one."""
    for sock in inherited_sockets().values():
        sock.close()
    note(
        f"Warning: no sidecar of {instance} is registered with this agent, so this one waits for it. If the service "
        f"is gone, run: systemctl disable --now lictor-sidecar@{instance}"
    )
    RECORDER.ready()
    notify("READY=1", f"STATUS=Waiting for the registration of {instance}")
