"""Starts an app whose environment depends on its upstreams' addresses, which only its sidecar knows.

It runs as a script between the sidecar and the app, and imports only the standard library.
"""

import json
import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence

_RELAY_TIMEOUT_S = 30.0


def placeholders(addresses: Mapping[str, str]) -> dict[str, str]:
    """Return the value of ``{upstream.NAME}`` and ``{upstream.NAME.port}`` for each upstream."""
    ports = {f"{{upstream.{name}.port}}": address.rpartition(":")[2] for name, address in addresses.items()}
    return ports | {f"{{upstream.{name}}}": address for name, address in addresses.items()}


def launch_command(
    command: Sequence[str], service: str, prefixes: Mapping[str, str], templates: Sequence[str], relay_port: int
) -> list[str]:
    """Return a command that runs ``command``.

    ``prefixes`` has the prefix of each upstream's variables. ``templates`` names the variables with placeholders.
    """
    settings = {"service": service, "prefixes": prefixes, "templates": templates, "relay_port": relay_port}
    return [sys.executable, "-IS", __file__, json.dumps(settings), *command]


def _ask_relay(port: int, service: str, addresses: Mapping[str, str]) -> dict[str, str]:
    """Return the addresses at which the pytest plugin relays the calls to these upstreams."""
    with socket.create_connection(("127.0.0.1", port), _RELAY_TIMEOUT_S) as relay:
        relay.sendall(json.dumps({"service": service, "upstreams": addresses}).encode() + b"\n")
        return dict(json.loads(relay.makefile().readline()))


def main() -> None:
    settings = json.loads(sys.argv[1])
    command = sys.argv[2:]
    prefixes = settings["prefixes"]
    addresses = {name: os.environ[f"{prefix}_ADDR"] for name, prefix in prefixes.items()}
    if settings["relay_port"]:
        addresses = _ask_relay(settings["relay_port"], settings["service"], addresses)
    for name, address in addresses.items():
        os.environ[f"{prefixes[name]}_ADDR"] = address
        os.environ[f"{prefixes[name]}_PORT"] = address.rpartition(":")[2]
    for variable in settings["templates"]:
        for placeholder, value in placeholders(addresses).items():
            os.environ[variable] = os.environ[variable].replace(placeholder, value)
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and the app would inherit that
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvp(command[0], command)  # noqa: S606
    except OSError as error:
        sys.exit(f"cannot run {command[0]}: {error.strerror}")


if __name__ == "__main__":
    main()
