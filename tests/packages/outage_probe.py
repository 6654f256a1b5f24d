"""Prints one JSON line for each attempt: to use this host's API and DNS or, given a token, to write to Vault."""

from __future__ import annotations

import http.client
import json
import os
import socket
import sys
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import closing

PAUSE_S = 0.2


def request(address: str, port: int, method: str, path: str, headers: dict[str, str], timeout_s: float) -> None:
    with closing(http.client.HTTPConnection(address, port, timeout=timeout_s)) as connection:
        connection.request(method, path, '{"a": 1}' if method == "PUT" else None, headers)
        if (status := connection.getresponse().status) >= 300:
            raise OSError(f"status {status}")


def resolve(name: str) -> str:
    """Return the first address."""
    labels = b"".join(bytes([len(label)]) + label.encode() for label in name.split("."))
    with socket.socket(type=socket.SOCK_DGRAM) as resolver:
        resolver.settimeout(1)
        resolver.connect(("127.0.0.1", 8600))
        resolver.send(b"\0\1\1\0\0\1\0\0\0\0\0\0" + labels + b"\0\0\1\0\1")
        response = resolver.recv(1500)
    record = response.find(b"\0\1\0\1\0\0\0\0\0\4")
    if not response[7] or record < 0:
        raise OSError("no address")
    return socket.inet_ntoa(response[record + 10 : record + 14])


def api() -> None:
    request("127.0.0.1", 8500, "GET", "/v1/catalog/service/api?stale", {}, 1)


def dns() -> None:
    resolve("nomad.service.consul")


def secret() -> str:
    key = uuid.uuid4().hex
    request(resolve("active.vault.service.consul"), 8200, "PUT", f"/v1/own/{key}", {"X-Vault-Token": sys.argv[1]}, 10)
    return key


def repeat(attempt: Callable[[], object]) -> None:
    while True:
        started = time.monotonic()
        try:
            outcome = True, attempt()
        except (OSError, http.client.HTTPException) as error:
            outcome = False, repr(error)
        line = json.dumps([socket.gethostname(), attempt.__name__, started, time.monotonic(), *outcome])
        os.write(1, f"{line}\n".encode())
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    for function in (secret,) if sys.argv[1:] else (api, dns):
        threading.Thread(target=repeat, args=(function,)).start()
