"""Calls the upstream named "backend" (``BACKEND_ADDR``) and prints the response.

    echo_client.py            one call, as the Go program does
    echo_client.py hold       one long-lived call: prints ``holding``, then ``ended`` when the connection ends
    echo_client.py load       a call every 20 ms, each on a new connection, until stdin closes; one line per call
    echo_client.py steady     a call every 200 ms until stopped; prints nothing

Each line of ``load`` is ``<monotonic seconds> <milliseconds> <response or !error>``.
"""

from __future__ import annotations

import http.client
import os
import sys
import threading
import time

TIMEOUT_S = 5.0
LOAD_PAUSE_S = 0.02
CALL_INTERVAL_S = 0.2


def call(address: str, path: str = "/") -> str:
    """Return the response body. Raises OSError or http.client.HTTPException on failure."""
    connection = http.client.HTTPConnection(address, timeout=TIMEOUT_S)
    try:
        connection.request("GET", path)
        response = connection.getresponse()
        text = response.read().decode().strip()
        if response.status != 200:
            raise http.client.HTTPException(f"refused: {response.status} {response.reason}: {text}")
        return text
    finally:
        connection.close()


def hold(address: str) -> int:
    """Hold one call open, and print when it ends."""
    connection = http.client.HTTPConnection(address, timeout=TIMEOUT_S)
    connection.request("GET", "/ticks")
    response = connection.getresponse()
    if response.status != 200 or response.readline() != b"tick\n":
        print(f"!refused: {response.status}", flush=True)
        return 1
    print("holding", flush=True)
    try:
        while response.readline():
            pass
    except (OSError, http.client.HTTPException):
        pass
    print(f"ended {time.monotonic():.3f}", flush=True)
    return 0


def load(address: str) -> int:
    """Call repeatedly until stdin closes."""
    done = threading.Event()

    def watch() -> None:
        sys.stdin.read()
        done.set()

    threading.Thread(target=watch, daemon=True).start()
    while not done.is_set():
        started = time.monotonic()
        try:
            response = call(address)
        except (OSError, http.client.HTTPException) as error:
            response = f"!{type(error).__name__}: {error}"
        print(f"{started:.3f} {(time.monotonic() - started) * 1000:.1f} {response}", flush=True)
        done.wait(LOAD_PAUSE_S)
    return 0


def call_periodically(address: str) -> int:
    """Call periodically until stopped, ignoring errors."""
    while True:
        try:
            call(address)
        except (OSError, http.client.HTTPException):
            pass
        time.sleep(CALL_INTERVAL_S)


def main() -> int:
    """Run the mode given on the command line."""
    address = os.environ.get("BACKEND_ADDR")
    if not address:
        print("BACKEND_ADDR is not set", file=sys.stderr)
        return 2
    mode = sys.argv[1] if len(sys.argv) > 1 else "once"
    if mode == "hold":
        return hold(address)
    if mode == "load":
        return load(address)
    if mode == "steady":
        return call_periodically(address)
    try:
        print(f"Client received: {call(address)}")
    except (OSError, http.client.HTTPException) as error:
        print(f"Call refused: {getattr(error, 'strerror', None) or error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
