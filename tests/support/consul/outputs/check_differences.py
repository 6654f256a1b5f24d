"""The table of differences for health checks.

A rule gets a check's ``status``, its ``output``, and the messages that its target has ``received``.
"""

import copy
from collections.abc import Callable
from typing import Any

from tests.support.consul.outputs.comparison import Deliberate

UNKNOWN_FIELD = "the registration is rejected"
"""The recording of a check with a field that the program does not know."""

Rule = Callable[[Any], Any]
_GET = {
    "line": "GET / HTTP/1.1",
    "headers": {
        "host": "127.0.0.1:PORT",
        "user-agent": "Consul Health Check",
        "accept": "text/plain, text/*, */*",
        "accept-encoding": "gzip",
        "connection": "close",
    },
    "body": "",
}
_ANONYMOUS = {"certificate": "", "server name": ""}
_AS_AGENT = {"certificate": "agent", "server name": ""}


def _becomes(status: str, output: str = "", *received: dict[str, Any]) -> Rule:
    return lambda _: {"status": status, "output": output, "received": copy.deepcopy(list(received))}


def _with(**fields: Any) -> Rule:
    return lambda result: result | fields


def _each_message(change: Callable[[dict[str, Any]], object]) -> Rule:
    def rule(result: Any) -> Any:
        for message in result["received"]:
            change(message)
        return result

    return rule


def _replace_in_line(old: str, new: str) -> Rule:
    return _each_message(lambda message: message.update(line=message["line"].replace(old, new)))


def _rename_user_agent(message: dict[str, Any]) -> None:
    headers = message.get("headers", {})
    if headers.get("user-agent", "").startswith(("Consul Health Check", "grpc-go/")):
        headers["user-agent"] = "Lictor Health Check"


def _name_the_target(message: dict[str, Any]) -> None:
    headers = message["headers"]
    message["server name"] = "localhost" if headers.get("host") == "localhost:PORT" else ""
    if ":authority" in headers:
        headers[":authority"] = "127.0.0.1:PORT"


def _without_secrets_after_the_redirect(result: Any) -> Any:
    redirected = result["received"][1]
    del redirected["headers"]["referer"]
    if "certificate" in redirected:
        redirected["certificate"] = ""
    return result


def _with_the_tenth_redirect(result: Any) -> Any:
    last = _GET | {"line": "GET /10 HTTP/1.1", "headers": _GET["headers"] | {"referer": "http://127.0.0.1:PORT/9"}}
    return {"status": "passing", "output": "ok", "received": [*result["received"], last]}


def _newer(field: str, cases: str, rule: Rule) -> Deliberate:
    return Deliberate(f"A check may have `{field}`.", "agent/checks/check.go", cases, rule)


ONLY_IN_OLD_CONSUL = (
    Deliberate(
        "With the agent's certificate, a check verifies the target's name, and not the node's.",
        "OutgoingTLSConfigForCheck in tlsutil/config.go",
        "agent's certificate: (HTTPS|gRPC).*",
        _each_message(_name_the_target),
    ),
    Deliberate(
        "A PATCH without a body has a `Content-Length`.",
        "shouldSendContentLength in Go's net/http/transfer.go",
        "HTTP: PATCH",
        _each_message(lambda message: message["headers"].update({"content-length": "0"})),
    ),
    Deliberate(
        "A redirect without a location is the final response.",
        "Client.do in Go's net/http/client.go",
        "HTTP: redirect without a location",
        _with(output="ok"),
    ),
    _newer("DisableRedirects", "HTTP: DisableRedirects", _becomes("critical", "ok", _GET)),
    _newer("UDP", "UDP: an open port", _becomes("passing", "", {"datagram": ""})),
    _newer("UDP", "UDP: a closed port", _becomes("critical")),
    _newer("H2PING", "H2PING: plaintext", _becomes("passing", "", {"frame": "PING"})),
    _newer("H2PING", "H2PING: a closed port", _becomes("critical")),
    _newer("H2PING", "H2PING: TLS", _becomes("passing", "", {"frame": "PING"} | _ANONYMOUS)),
    _newer("H2PING", "agent's certificate: H2PING: TLS", _becomes("passing", "", {"frame": "PING"} | _AS_AGENT)),
    _newer("TCPUseTLS", "agent's certificate: TCPUseTLS", _becomes("passing", "", {"bytes": ""} | _AS_AGENT)),
)

_STILL_PASSES = "Such a check has always passed in Lictor."

DELIBERATE = (
    Deliberate(
        "With `enable_agent_tls_for_checks`, checks trust the system's CAs as well as `ca_file`.",
        "Checks of public HTTPS endpoints keep passing.",
        "agent's certificate: HTTPS: a public CA",
        _becomes("passing", "ok", _GET | _ANONYMOUS),
    ),
    Deliberate(
        "If a server rejects the agent's certificate, the check tries again without it.",
        "The server may not require one.",
        "agent's certificate: HTTPS: a rejected optional certificate",
        _becomes("passing", "ok", _GET | _ANONYMOUS),
    ),
    Deliberate(
        "After a redirect to another host, a check presents no certificate and sends no `Referer`.",
        "A service must not be able to pass the agent's identity, or a secret in the URL, to another.",
        ".*: redirect to another host",
        _without_secrets_after_the_redirect,
    ),
    Deliberate(
        "Checks never present a certificate that Lictor issued, such as that of `auto_encrypt`. A check that a "
        "sidecar runs presents none.",
        "Anyone who may register a check could otherwise send requests as the node.",
    ),
    Deliberate(
        "In the packages, a check fails if the server offers only old ciphers, such as `ECDHE-RSA-AES128-SHA`.",
        "Checks offer Python's default ciphers. Some distributions' Pythons include the old ones.",
    ),
    Deliberate(
        "An HTTP check follows ten redirects. Consul follows nine.",
        _STILL_PASSES,
        "HTTP: redirect 10 times",
        _with_the_tenth_redirect,
    ),
    Deliberate(
        "An HTTP check accepts a response with a malformed header.",
        "Only the status determines the result.",
        "HTTP: a malformed header",
        _with(status="passing", output="ok"),
    ),
    Deliberate(
        "An HTTP check sends a standard method in capitals, however it is spelled.",
        "Most servers reject `get`.",
        "HTTP: a method in lower case",
        _replace_in_line("get", "GET"),
    ),
    Deliberate(
        "An HTTP check keeps `%2F` in its path. Consul decodes it if the path also has a character such as a space.",
        "It would be another path.",
        "HTTP: a query and escapes",
        _replace_in_line("///", "/%2F/"),
    ),
    Deliberate(
        "An HTTP check does not send `Accept-Encoding: gzip`.",
        "A server that compresses may hold back a streamed response until the check times out.",
        ".*HTTP.*",
        _each_message(lambda message: message["headers"].pop("accept-encoding", None)),
    ),
    Deliberate(
        "An HTTP check always uses HTTP/1.1, and ignores `HTTP_PROXY` and `HTTPS_PROXY`.",
        "A proxy that is set for other requests may be unable to reach the service.",
    ),
    Deliberate(
        "HTTP and gRPC checks send `User-Agent: Lictor Health Check`.",
        "It names the program that sends the request.",
        ".*",
        _each_message(_rename_user_agent),
    ),
    Deliberate(
        "An instance with a port, a sidecar and no check gets the check "
        "[`App listening`](../concepts/service-discovery.md#instances-without-a-check).",
        "Otherwise a dead application would be passing.",
    ),
    Deliberate(
        "A TCP check without TLS abandons the handshake, so the service does not see a connection.",
        "MySQL and MariaDB block a host after 100 connections without data.",
        "TCP: an open port.*",
        _with(received=[]),
    ),
    Deliberate(
        "A UDP check sends `lictor health check`, and passes if the port stays silent. Consul's datagram is empty.",
        "Many services never respond, and some take an empty datagram for the end of their input.",
        "UDP: an open port",
        _with(received=[{"datagram": "lictor health check"}]),
    ),
)
