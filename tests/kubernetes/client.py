"""A client for pods. It prints how often each result occurred, as JSON.

client.py get|connect|resolve COUNT TARGET...
"""

import http.client
import json
import socket
import sys
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

TIMEOUT_S = 30
THREADS = 4


def get(target: str) -> str:
    with closing(http.client.HTTPConnection(target, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", "/")
        return connection.getresponse().read().decode().strip()


def connect(target: str) -> str:
    host, _, port = target.partition(":")
    socket.create_connection((host, int(port)), TIMEOUT_S).close()
    return "open"


def resolve(name: str) -> str:
    """The C library tries each search domain, and sends the queries for A and AAAA in parallel from one port."""
    found = socket.getaddrinfo(name, None, socket.AF_UNSPEC, socket.SOCK_STREAM)
    return " ".join(sorted(str(address[0]) for *_, address in found))


def result_of(action: Callable[[str], str], target: str) -> str:
    try:
        return action(target)
    except (OSError, http.client.HTTPException) as error:
        return f"!{type(error).__name__}"


if __name__ == "__main__":
    action = {"get": get, "connect": connect, "resolve": resolve}[sys.argv[1]]
    with ThreadPoolExecutor(THREADS) as pool:
        print(json.dumps(Counter(pool.map(partial(result_of, action), sys.argv[3:] * int(sys.argv[2])))))
