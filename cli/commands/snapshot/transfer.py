"""Transfers a snapshot to or from the agent, with progress messages and stall detection.

A transfer can be idle for a long time while the servers work, or while the agent forwards it over a slow link. It has
stalled only if no data moves and the agent does not respond to a probe on another connection either. The agent
reports a stall further along the path, and enforces the overall time limit.
"""

import re
import socket
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Self
from urllib.parse import unquote

from cli.api.client import Api
from cli.errors import CliError, NoAgent, NoLeader, OutcomeUnknown, UserFacingError
from cli.terminal.output import note
from cli.terminal.progress import Progress
from node.api.client.client import error_for
from node.api.client.response import Response
from raftstate.model.reason_codes import NO_PATH, ORIGINAL_HEADER, OUTCOME_HEADER, REASON_HEADER
from raftstate.model.values.transfer_limit import TRANSFER_LIMIT_S

STALL_S = 15.0
"""The timeout of a probe, unless ``-wait`` is longer."""
PROBE_INTERVAL_S = 2.0
IDLE_TIMEOUT_S = TRANSFER_LIMIT_S + 30.0
"""Only expires with an agent that does not enforce the limit itself, such as Consul."""
BLOCK_BYTES = 8192
NOT_SAVED = "The snapshot was not saved"
NOT_RESTORED = "The restore was not applied"
MAYBE_RESTORED = "The restore may have been applied, or may still be applied, so check the cluster's state first"
_REQUEST_ID_ADVICE = re.compile(r"(:|\. A) retry with the same .*")
"""The error for an unknown outcome may end with this advice, which does not apply to a restore."""


class _AgentStalled(NoAgent):
    """The agent has stopped responding. The message states the outcome."""


class _UploadCutShort(CliError):
    """The agent has received only part of a snapshot. The message states the outcome."""


def require_agent(api: Api, progress: Progress, outcome: str) -> None:
    """Raise :class:`NoAgent` if the agent is frozen. ``outcome`` is what that means for the command."""
    progress.step = f"Waiting for the agent at {api.address}"
    if _probe_times_out(api):
        raise _AgentStalled(_stall_text(api, outcome))


def download(api: Api, progress: Progress) -> Iterator[bytes]:
    """Yield a snapshot of the cluster. Raises UserFacingError."""
    require_agent(api, progress, NOT_SAVED)
    progress.step = f"Waiting for the agent to fetch the snapshot from {api.datacenter or 'the leader'}"
    with _Watchdog(api) as watchdog:
        try:
            for chunk in api.snapshots.download(idle_timeout_s=IDLE_TIMEOUT_S, on_connect=watchdog.watch):
                watchdog.transferred += len(chunk)
                progress.step = f"Receiving the snapshot: {_size(watchdog.transferred)}"
                yield chunk
        except UserFacingError:
            if not watchdog.has_stalled:
                raise
        if watchdog.has_stalled:
            raise _AgentStalled(_stall_text(api, NOT_SAVED))
    progress.step = "Verifying the snapshot"


@contextmanager
def stating_outcome() -> Iterator[None]:
    """Add to any failure of a restore, except :class:`OutcomeUnknown`, that it was not applied."""
    try:
        yield
    except KeyboardInterrupt:
        note(f"Interrupted. {NOT_RESTORED}")
        raise
    except UserFacingError as error:
        if not isinstance(error, OutcomeUnknown | _AgentStalled | _UploadCutShort):
            error.args = (f"{str(error).rstrip('.')}. {NOT_RESTORED}",)
        raise


def upload(api: Api, progress: Progress, content: Iterable[bytes], size: int, *, foreign: bool) -> str:
    """Restore a snapshot. Return a server on which its cluster still runs, if there is one.

    Raises UserFacingError: :class:`OutcomeUnknown` if it may have been applied.
    """
    is_sent = False

    def blocks() -> Iterator[bytes]:
        nonlocal is_sent
        for block in content:
            progress.step = f"Sending the snapshot: {_size(watchdog.transferred)} of {_size(size)}"
            yield block
            watchdog.transferred += len(block)
        is_sent = True  # the body's last chunk follows, and the leader changes nothing without it
        progress.step = f"Sent {_size(size)}; waiting for the servers to receive and apply the snapshot"

    with _Watchdog(api) as watchdog:
        try:
            response = api.snapshots.restore(
                blocks(), foreign=foreign, idle_timeout_s=IDLE_TIMEOUT_S, on_connect=watchdog.watch
            )
        except KeyboardInterrupt:
            if is_sent:
                raise OutcomeUnknown(f"interrupted after the snapshot was sent. {MAYBE_RESTORED}") from None
            raise
        except OutcomeUnknown as error:
            if watchdog.has_stalled and is_sent:
                outcome = (
                    "The restore may have been applied, or may be applied when the agent resumes, so check the "
                    "cluster's state first"
                )
                raise OutcomeUnknown(_stall_text(api, outcome)) from None
            if watchdog.has_stalled:
                raise _AgentStalled(_stall_text(api, NOT_RESTORED)) from None
            if is_sent:
                cause = f"the agent at {api.address} did not confirm the restore ({error.__cause__})"
                raise OutcomeUnknown(f"{cause}. {MAYBE_RESTORED}") from None
            raise _UploadCutShort(
                f"the upload to the agent at {api.address} ended after {_size(watchdog.transferred)} of "
                f"{_size(size)}{f' ({error.__cause__})' if error.__cause__ else ''}. {NOT_RESTORED}. Check the "
                "agent's log and lictor status, then run the command again"
            ) from None
    if response.status != 200:
        raise _restore_error(response, is_sent=is_sent)
    return unquote(response.headers.get(ORIGINAL_HEADER, ""))


def _restore_error(response: Response[object], *, is_sent: bool) -> UserFacingError:
    """Convert an error response. It has no outcome if it is from Consul, or precedes the handler."""
    outcome = response.headers.get(OUTCOME_HEADER)
    error = error_for(response.status, response.body, response.headers.get(REASON_HEADER))
    text = _REQUEST_ID_ADVICE.sub("", response.text)
    is_rejected = response.status < 500 or type(error) is NoLeader or error.reason in NO_PATH
    if is_sent and (outcome == "unknown" or not (outcome or is_rejected)):
        return OutcomeUnknown(f"{text}. {MAYBE_RESTORED}")
    return CliError(text) if isinstance(error, OutcomeUnknown) else error


class _Watchdog:
    """A context manager that shuts down a transfer's connection if the transfer stalls."""

    def __init__(self, api: Api) -> None:
        self.transferred = 0
        """The number of bytes so far, which the transfer updates."""
        self.has_stalled = False
        self._api = api
        self._done = threading.Event()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self._done.set()  # the thread ends after its current probe

    def watch(self, connection: socket.socket) -> None:
        """Start watching the transfer's connection."""
        threading.Thread(target=self._run, args=(connection,), name="watchdog", daemon=True).start()

    def _run(self, connection: socket.socket) -> None:
        before = self.transferred
        while not self._done.wait(PROBE_INTERVAL_S):
            if self.transferred == before and _probe_times_out(self._api) and self.transferred == before:
                self.has_stalled = True
                with suppress(OSError):  # the transfer has just ended
                    # SSLSocket.shutdown would also discard the TLS state, which the other thread is using.
                    socket.socket.shutdown(connection, socket.SHUT_RDWR)
                return
            before = self.transferred


def _stall_timeout_s(api: Api) -> float:
    return max(STALL_S, api.wait_s)


def _probe_times_out(api: Api) -> bool:
    """Whether a probe gets no response. An early failure, such as a connection limit, does not indicate a stall."""
    timeout_s = _stall_timeout_s(api)
    started = time.monotonic()
    return not api.is_reachable(timeout_s) and time.monotonic() - started >= timeout_s


def _stall_text(api: Api, outcome: str) -> str:
    return (
        f"the agent at {api.address} has not responded for {_stall_timeout_s(api):g} s; it may be frozen or "
        f"overloaded. {outcome}. Resume or restart the agent, use another one with -http-addr, or allow more time "
        "with -wait"
    )


def _size(count: int) -> str:
    return f"{count / 1e6:.1f} MB" if count >= 1e6 else f"{count / 1e3:.1f} kB"
