"""The thread that sends a server's stall notices (`raftstate.raft.stalls`).

The event loop leaves a new plan in each heartbeat interval, and the thread carries out one that was not replaced in
time. They share nothing else. The thread needs the GIL, so a long call that holds it counts as a freeze.

Notices travel on a separate connection, with the TLS application protocol (ALPN) ``lictor-stall-notices/1``. A
server that does not select that protocol neither gets nor sends notices.
"""

import asyncio
import math
import threading
from collections.abc import Callable

from raftstate.raft.messages import encode_message
from raftstate.raft.stalls import StallPlan

IDLE_INTERVAL_S = 1.0
"""How often a server without a plan, such as the only one, looks for a new member."""


class StallNotifier:
    """``plan`` is called on the event loop. ``send(peer, frame)`` is called in the thread, and must not block."""

    def __init__(
        self,
        plan: Callable[[], StallPlan | None],
        send: Callable[[str, bytes], None],
        *,
        interval_s: float,
        clock: Callable[[], float],
    ) -> None:
        self._make_plan = plan
        self._send = send
        self._interval_s = interval_s
        self._clock = clock
        self._plan: StallPlan | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._thread: threading.Thread | None = None
        self._wake = threading.Event()
        self._is_stopped = False
        self.sent_at = -math.inf
        """When the last notice was sent."""

    def renew(self) -> None:
        """Replace the plan, now and from now on. Call it whenever the leader changes."""
        if self._is_stopped:
            return
        previous = self._plan
        self._plan = self._make_plan()
        if previous is None and self._plan is not None:
            self._wake_thread()
        if self._timer is not None:
            self._timer.cancel()
        delay_s = IDLE_INTERVAL_S if self._plan is None else self._interval_s
        self._timer = asyncio.get_running_loop().call_later(delay_s, self.renew)

    def stop(self) -> None:
        """End the thread."""
        self._is_stopped = True
        self._wake.set()
        if self._timer is not None:
            self._timer.cancel()
        if self._thread is not None:
            self._thread.join()

    def _wake_thread(self) -> None:
        self._wake.set()
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="stall-notices", daemon=True)
            self._thread.start()

    def _run(self) -> None:
        while not self._is_stopped:
            if self._wake.wait(self._send_if_due()):
                self._wake.clear()

    def _send_if_due(self) -> float | None:
        """Return how long to wait before the next call; None while there is no plan."""
        plan = self._plan
        if plan is None:
            return None
        now = self._clock()
        if now < plan.start_at:
            return plan.start_at - now
        if now < plan.end_at:
            self.sent_at = now
            for peer in plan.peers:
                self._send(peer, encode_message(plan.notice))
        return self._interval_s
