"""What each type of health check sends, and which status follows from each kind of response."""

import json
import ssl
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.consul.outputs.agent import NODE, Agent, agent
from tests.support.consul.outputs.check_differences import DELIBERATE, ONLY_IN_OLD_CONSUL, UNKNOWN_FIELD
from tests.support.consul.outputs.check_targets import (
    Handler,
    Target,
    accepting,
    http1,
    http2,
    remember_server_name,
    tcp_target,
    udp_target,
)
from tests.support.consul.outputs.comparison import Recording, Subject
from tests.support.promises import wait_until
from tests.support.trust.host_certificates import HostCa

ADDRESS = "127.0.0.1:PORT"
SHORT_TIMEOUT = "2s"


class Case(NamedTuple):
    check: dict[str, Any]
    """``PORT`` stands for the target's port."""
    target: AbstractContextManager[Target]


def response(status: str, headers: str = "", body: str = "ok") -> str:
    return f"HTTP/1.1 {status}\r\n{headers}Content-Length: {len(body)}\r\n\r\n{body}"


def redirect(status: int, location: str) -> str:
    return response(f"{status} Moved", f"Location: {location}\r\n")


OK = response("200 OK")


def http(*responses: str, keeps_open: bool = False, **fields: Any) -> Case:
    return Case(
        {"HTTP": f"http://{ADDRESS}/", **fields}, tcp_target(http1(*responses or [OK], keeps_open=keeps_open))
    )


def redirects(count: int) -> Case:
    return http(*(redirect(302, f"/{number + 1}") for number in range(count)), OK)


def script(text: str, **fields: Any) -> Case:
    return Case({"Args": ["sh", "-c", text], **fields}, tcp_target(None))


def http_requests() -> dict[str, Case]:
    methods = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "PURGE")
    return {
        **{method: http(Method=method) for method in methods},
        "a method in lower case": http(Method="get"),
        "POST with a body": http(Method="POST", Body="ping"),
        "GET with a body": http(Body="ping"),
        "headers": http(Header={"X-One": ["a", "b"], "Host": ["web"], "User-Agent": ["mine"], "Accept": ["a/b"]}),
        "a query and escapes": http(HTTP=f"http://{ADDRESS}/a b/%2F/../é?c=%20&d=+#e"),
        "no path": http(HTTP=f"http://{ADDRESS}"),
        "credentials": http(response("204 No Content", body=""), HTTP=f"http://user:s%40cret@{ADDRESS}/"),
        "a user without a password": http(HTTP=f"http://user@{ADDRESS}/"),
        "a hostname": http(HTTP="http://localhost:PORT/"),
    }


def http_responses() -> dict[str, Case]:
    chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\no\r\n1\r\nk\r\n0\r\n\r\n"
    statuses = (200, 201, 299, 300, 400, 404, 429, 500, 503)
    return {
        **{f"status {status}": http(response(f"{status} Text")) for status in statuses},
        "status 103 and then 200": http("HTTP/1.1 103 Early Hints\r\n\r\n" + OK),
        "HTTP/1.0": http("HTTP/1.0 200 OK\r\n\r\nok"),
        "a chunked body": http(chunked),
        "a long body": http(response("200 OK", body="a" * 5000 + "end")),
        "a body that is cut off": http(OK[:-1]),
        "a body that never ends": http(OK[:-1], keeps_open=True, Timeout="5s"),
        "a malformed header": http(response("200 OK", "no colon\r\n")),
        "no response": http("", keeps_open=True, Timeout=SHORT_TIMEOUT),
        "a closed connection": http(""),
        "another protocol": http("SSH-2.0-OpenSSH\r\n\r\n"),
        "a closed port": Case({"HTTP": f"http://{ADDRESS}/"}, tcp_target(None)),
    }


def http_redirects() -> dict[str, Case]:
    secrets = {"Authorization": ["Bearer a"], "Cookie": ["b=c"], "X-Other": ["d"]}
    return {
        **{
            f"redirect {status} of a POST": http(redirect(status, "/1"), OK, Method="POST", Body="ping")
            for status in (301, 302, 303, 307, 308)
        },
        "redirect on the same host": http(redirect(302, "/1"), OK, Header=secrets),
        "redirect to another host": http(redirect(302, "http://localhost:PORT/1"), OK, Header=secrets),
        "redirect to a failure": http(redirect(302, "/1"), response("503 Text")),
        "redirect without a location": http(response("302 Moved")),
        "redirect 9 times": redirects(9),
        "redirect 10 times": redirects(10),
        "DisableRedirects": http(redirect(302, "/1"), OK, DisableRedirects=True),
    }


def other_types() -> dict[str, Case]:
    return {
        "TCP: an open port": Case({"TCP": ADDRESS}, tcp_target(accepting)),
        "TCP: an open port without a host": Case({"TCP": ":PORT"}, tcp_target(accepting)),
        "TCP: a closed port": Case({"TCP": ADDRESS}, tcp_target(None)),
        "UDP: an open port": Case({"UDP": ADDRESS}, udp_target(is_open=True)),
        "UDP: a closed port": Case({"UDP": ADDRESS}, udp_target(is_open=False)),
        "gRPC: serving": Case({"GRPC": ADDRESS}, tcp_target(http2())),
        "gRPC: a service": Case({"GRPC": f"{ADDRESS}/shop.Cart"}, tcp_target(http2())),
        "gRPC: not serving": Case({"GRPC": ADDRESS}, tcp_target(http2(2))),
        "gRPC: unknown": Case({"GRPC": ADDRESS}, tcp_target(http2(0))),
        "gRPC: unimplemented": Case({"GRPC": ADDRESS}, tcp_target(http2(None, 12))),
        "gRPC: a closed port": Case({"GRPC": ADDRESS}, tcp_target(None)),
        "H2PING: plaintext": Case({"H2PING": ADDRESS, "H2PingUseTLS": False}, tcp_target(http2())),
        "H2PING: a closed port": Case({"H2PING": ADDRESS}, tcp_target(None)),
        **{f"script: exit {code}": script(f"echo out; exit {code}") for code in (0, 1, 2, 127)},
        "script: both streams": script("echo out; echo error >&2"),
        "script: killed": script("echo out; kill -9 $$"),
        "script: timeout": script("echo out; exec sleep 600", Timeout=SHORT_TIMEOUT),
        "script: long output": script("seq 2000"),
        "script: input and environment": script("cat; env | grep -v ^SSL_CERT_FILE= | sort | cksum; pwd"),
    }


class TlsCases:
    """Three CAs: one that the system trusts, one that the agent is configured with, and an unknown one."""

    def __init__(self, directory: Path) -> None:
        self.public = HostCa(directory, "public")
        self.private = HostCa(directory, "private")
        self._unknown = HostCa(directory, "unknown")

    def without_the_setting(self) -> dict[str, Case]:
        public = self._server(self.public)
        null_cipher = self._server(self.public)
        null_cipher.maximum_version = ssl.TLSVersion.TLSv1_2
        null_cipher.set_ciphers("ECDHE-ECDSA-NULL-SHA:@SECLEVEL=0")
        return {
            "HTTPS: a public CA": self._https(public),
            "HTTPS: a hostname": self._https(public, HTTP="https://localhost:PORT/"),
            "HTTPS: a private CA": self._https(self._server(self.private)),
            "HTTPS: TLSSkipVerify": self._https(self._server(self._unknown), TLSSkipVerify=True),
            "HTTPS: an optional certificate": self._https(self._server(self.public, ssl.CERT_OPTIONAL)),
            "HTTPS: a required certificate": self._https(self._server(self.public, ssl.CERT_REQUIRED)),
            "HTTPS: no common cipher": self._https(null_cipher),
            "gRPC: TLS": Case({"GRPC": ADDRESS, "GRPCUseTLS": True}, tcp_target(http2(), self._h2(self.public))),
            "H2PING: TLS": Case({"H2PING": ADDRESS}, tcp_target(http2(), self._h2(self.public))),
        }

    def with_the_setting(self) -> dict[str, Case]:
        required = self._server(self.private, ssl.CERT_REQUIRED)
        optional = self._server(self.private, ssl.CERT_OPTIONAL)
        h2 = self._h2(self.private, ssl.CERT_REQUIRED)
        distrustful = self._server(self.private, ssl.CERT_OPTIONAL, self._unknown)
        return {
            "HTTPS": self._https(required),
            "HTTPS: TLSSkipVerify": self._https(self._server(self._unknown, ssl.CERT_REQUIRED), TLSSkipVerify=True),
            "HTTPS: a public CA": self._https(self._server(self.public)),
            "HTTPS: an unknown CA": self._https(self._server(self._unknown)),
            "HTTPS: a rejected optional certificate": self._https(distrustful),
            "HTTPS: redirect on the same host": self._https(required, http1(redirect(302, "/1"), OK)),
            "HTTPS: redirect to another host": self._https(
                optional, http1(redirect(302, "https://localhost:PORT/1"), OK)
            ),
            "gRPC: TLS": Case({"GRPC": ADDRESS, "GRPCUseTLS": True}, tcp_target(http2(), h2)),
            "H2PING: TLS": Case({"H2PING": ADDRESS}, tcp_target(http2(), h2)),
            "TCPUseTLS": Case({"TCP": ADDRESS, "TCPUseTLS": True}, tcp_target(accepting, required)),
        }

    def _https(self, context: ssl.SSLContext, handler: Handler | None = None, **fields: Any) -> Case:
        return Case({"HTTP": f"https://{ADDRESS}/", **fields}, tcp_target(handler or http1(OK), context))

    def _h2(self, ca: HostCa, clients: ssl.VerifyMode = ssl.CERT_NONE) -> ssl.SSLContext:
        context = self._server(ca, clients)
        context.set_alpn_protocols(["h2"])
        return context

    def _server(
        self, ca: HostCa, clients: ssl.VerifyMode = ssl.CERT_NONE, clients_ca: HostCa | None = None
    ) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(ca.issue("target", NODE))
        context.load_verify_locations((clients_ca or self.private).file)
        context.verify_mode = clients
        context.num_tickets = 0
        context.sni_callback = remember_server_name
        return context


def record(program: Sequence[str], directory: Path) -> Recording:
    tls = TlsCases(directory)
    own = str(tls.private.issue("agent", "server.dc1.consul"))
    config = {"enable_script_checks": True, "ca_file": str(tls.private.file), "cert_file": own, "key_file": own}
    http_cases = _prefixed("HTTP", http_requests() | http_responses() | http_redirects())
    command = ["env", f"SSL_CERT_FILE={tls.public.file}", *program]
    with agent(command, directory, config) as server:
        recording = run_cases(server, http_cases | other_types() | tls.without_the_setting())
    (directory / "second").mkdir()
    with agent(command, directory / "second", config | {"enable_agent_tls_for_checks": True}) as server:
        return recording | run_cases(server, _prefixed("agent's certificate", tls.with_the_setting()))


def _prefixed(prefix: str, cases: Mapping[str, Case]) -> dict[str, Case]:
    return {f"{prefix}: {name}": case for name, case in cases.items()}


def run_cases(server: Agent, cases: Mapping[str, Case]) -> Recording:
    """Register each check, and record its first result."""
    with ExitStack() as stack:
        targets = {name: stack.enter_context(case.target) for name, case in cases.items()}
        ids = {name: f"check-{number}" for number, name in enumerate(cases)}
        known = [name for name in cases if _register(server, ids[name], cases[name].check, targets[name].port)]
        results = first_results(server, [ids[name] for name in known])
        recording: Recording = dict.fromkeys(cases, UNKNOWN_FIELD)
        for name in known:
            recording[name] = _observed(cases[name].check, results[ids[name]], targets[name])
        return recording


def first_results(server: Agent, ids: Sequence[str]) -> dict[str, Any]:
    """Wait until each of these checks has run."""
    results: dict[str, Any] = {}

    def pending() -> list[str]:
        for check_id, row in server.call("GET", "agent/checks").items():
            if row["Output"]:
                results.setdefault(check_id, row)
        return [check_id for check_id in ids if check_id not in results]

    wait_until(pending, equals=[], what="the first run of each check")
    return results


def _register(server: Agent, check_id: str, check: Mapping[str, Any], port: int) -> bool:
    """Return False if the program does not know one of the fields."""
    body = json.dumps({"Name": check_id, "Interval": "2s", **check}).replace("PORT", str(port))
    try:
        server.call("PUT", "agent/check/register", body.encode())
    except OSError as error:
        if "unknown field" not in str(error):
            raise
        return False
    return True


def _observed(check: Mapping[str, Any], result: Mapping[str, Any], target: Target) -> Any:
    """The texts of errors differ, so the output is recorded only where it comes from the target."""
    output = result["Output"] if "Args" in check else result["Output"].partition(" Output: ")[2]
    if check.get("TCPUseTLS") and result["Status"] == "passing":  # it does not wait for the target
        wait_until(lambda: target.received, what="the end of the connection")
    observed = {"status": result["Status"], "output": output, "received": list(target.received)}
    return json.loads(json.dumps(observed).replace(f":{target.port}", ":PORT"))


SUBJECT = Subject("checks", record, DELIBERATE, ONLY_IN_OLD_CONSUL)
