"""One agent under comparison: runs steps on it, reads its state, and erases it."""

import json
import re
from collections import Counter
from collections.abc import Sequence
from http.client import HTTPConnection, HTTPMessage
from typing import Any, NamedTuple

from dnslib import QTYPE, DNSRecord

from node.waiting import polls
from raftstate.acl import DENY, compile_rules, node_rules, parse_rules, service_rules
from tests.support.api.acl import ROOT
from tests.support.consul.differential.normal_form import NormalForm
from tests.support.consul.differential.reference import Answer, Call, Deliberate, Reference
from tests.support.consul.differential.steps import AGENT, KINDS, NEW_KINDS, NO_SUCH_ID, Json, Step
from tests.support.promises import PATIENCE_S, wait_until

EXPIRY_WAIT_S = 10.0
TOKEN_TTL_S = 60
"""The shortest that the products accept. So one token expires for each agent, not for each sequence."""
_WRITTEN_BY = {"keys": "^kv|^txn", "sessions": "^session", "queries": "^query"}


class Tangled(Exception):
    """The remaining entries need each other, so none can be deleted."""


class Reply(NamedTuple):
    status: int
    body: Any
    headers: HTTPMessage

    @property
    def query_index(self) -> int:
        return int(self.headers["X-Consul-Index"] or 0)


class Connection(HTTPConnection):
    """A request and its reply are separate calls, so that a query can stay parked."""

    def ask(self, method: str, path: str, body: Any, token: str) -> None:
        text = body if body is None or isinstance(body, str) else json.dumps(body)
        self.request(method, "/v1/" + path, text and text.encode(), {"X-Consul-Token": token})

    def reply(self) -> Reply:
        response = self.getresponse()
        text = response.read().decode(errors="replace")
        is_json = text and "json" in response.getheader("Content-Type", "")
        return Reply(response.status, json.loads(text) if is_json else text, response.headers)


def _body_or_status(answer: Answer) -> Any:
    if answer.status in (200, 404):
        return answer.body if answer.is_ok else None
    return {"Status": answer.status}


def _rules_of(grants: Json) -> list[str]:
    services = [service_rules(item["ServiceName"]) for item in grants.get("ServiceIdentities", ())]
    nodes = [node_rules(item["NodeName"]) for item in grants.get("NodeIdentities", ()) if item["Datacenter"] == "dc1"]
    return [grants.get("Rules", ""), *services, *nodes]


class Product:
    """An agent named `AGENT`, with ACLs, and the IDs that it has handed out."""

    def __init__(self, address: str, dns_port: int, *, is_old: bool = False) -> None:
        self.address = address
        self.is_old = is_old
        """Whether the comparison is with Consul 1.7."""
        self.through_table = Reference(self.exchange, (), Counter(), is_old=is_old)
        """Steps and reads of the state pass through this. Lictor's has no rows."""
        self.said = ""
        """The last step's status and text."""
        self._dns_port = dns_port
        self._dns_token = ""
        self._connection = Connection(address, timeout=PATIENCE_S)
        self._kinds = NEW_KINDS * (not is_old) + KINDS
        self._constants = {
            "$domain": self.call("GET", "connect/ca/roots")["TrustDomain"],
            "$agent": self.call("GET", f"catalog/node/{AGENT}")["Node"]["ID"],
        }
        self._policies = {name: self.call("PUT", "acl/policy", {"Name": name})["ID"] for name in ("token", "role")}
        self._role = self.call("PUT", "acl/role", {"Name": "role"})["ID"]
        self._token = self.call("PUT", "acl/token", {})
        expiring = {"Policies": [{"Name": "global-management"}], "ExpirationTTL": f"{TOKEN_TTL_S}s"}
        self._expiring: str = self.call("PUT", "acl/token", expiring)["SecretID"]
        assert not self._has_expired()
        self._clone = ""
        self._held: dict[str, Json] = {}
        """The grants of the limited token and of its role."""
        self._grants = 0
        self.erase()

    def use_table(self, table: Sequence[Deliberate], uses: Counter[str]) -> None:
        """Make this the reference. ``uses`` counts the rows that take effect."""
        self.through_table = Reference(self.exchange, table, uses, is_old=self.is_old)

    def close(self) -> None:
        self._connection.close()

    def send(self, method: str, path: str, body: Any = None, token: str = ROOT) -> Reply:
        self._connection.ask(method, path, body, token)
        return self._connection.reply()

    def exchange(self, call: Call) -> Answer:
        if call.method == "DNS":
            return self._resolve(call)
        status, body, headers = self.send(call.method, call.target, call.body, call.token)
        return Answer(status, body, bool(headers["X-Consul-Results-Filtered-By-ACLs"]))

    def call(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request that must succeed. An absent object is an empty list."""
        reply = self.send(method, path, body)
        assert reply.status in (200, 404), (self.address, path, body, reply.body)
        return reply.body if reply.status == 200 and reply.body else []

    def _has_expired(self) -> bool:
        return self.send("GET", "acl/policies", token=self._expiring).status == 403

    def token_for(self, step: Step) -> str:
        if step.is_expired:
            wait_until(self._has_expired, TOKEN_TTL_S + EXPIRY_WAIT_S, what="the expiry of a token")
            return self._expiring
        if not step.is_limited:
            return ROOT
        if not step.path.startswith("agent/connect"):
            return str(self._token["SecretID"])
        if not self._clone:  # Consul caches these responses by token, also after its permissions have changed
            self._clone = self.call("PUT", f"acl/token/{self._token['AccessorID']}/clone", {})["SecretID"]
        return self._clone

    def grant(self, holder: str, grants: Json) -> None:
        """Replace the permissions of the limited ``token``, or of its ``role``."""
        body = {**grants, "Policies": [{"ID": self._policies[holder]}]}
        body.pop("Rules", "")
        self._held[holder] = grants
        self._clone = ""
        self._grants += 1
        for name in self._held:  # Consul keeps merged rules in its cache of policies
            self._put_policy(name, "")
        if holder == "role":
            self.call("PUT", f"acl/role/{self._role}", body | {"Name": "role"})
        else:
            self.call("PUT", f"acl/token/{self._token['AccessorID']}", body | {"Roles": [{"ID": self._role}]})
        for name, held in self._held.items():
            self._put_policy(name, held.get("Rules", ""))
        rules = (rule for held in self._held.values() for text in _rules_of(held) for rule in parse_rules(text))
        self.through_table.authorizer = compile_rules(rules, DENY)

    def _put_policy(self, name: str, rules: str) -> None:
        body = {"Name": name, "Rules": f"# {self._grants}\n{rules}"}
        answer = self.through_table.answer(Call("PUT", f"acl/policy/{self._policies[name]}", body=body))
        assert answer.is_ok, (self.address, answer)

    def erase(self) -> None:
        """Delete what steps have written, except for permissions."""
        self._unused = set(_WRITTEN_BY)
        """The tables that no step has written yet. Reading them would double the cost of a sequence."""
        self.through_table.forget()
        self._ids = dict(self._constants)
        self._form = NormalForm({value: name for name, value in self._constants.items()}, is_old=self.is_old)
        for listing, method, path in (
            ("agent/services", "PUT", "agent/service/deregister/"),
            ("agent/checks", "PUT", "agent/check/deregister/"),
            ("query", "DELETE", "query/"),
            ("session/list", "PUT", "session/destroy/"),
            *[("connect/intentions", "DELETE", "connect/intentions/")] * self.is_old,
        ):
            for row in self.call("GET", listing):
                self.send(method, path + (row if isinstance(row, str) else row["ID"]))
        self._erase_unsynced()
        for node in self._external_nodes():
            self.call("PUT", "catalog/deregister", {"Node": node})
        self.call("DELETE", "kv/?recurse")
        self._erase_entries()

    def _erase_unsynced(self) -> None:
        """Consul's agent leaves in the catalog what the registering token may no longer remove."""
        parts = [{"CheckID": row["CheckID"]} for row in self.call("GET", f"health/node/{AGENT}")]
        parts += [{"ServiceID": id} for id in self.call("GET", f"catalog/node/{AGENT}")["Services"]]
        for part in parts:
            if part not in ({"CheckID": "serfHealth"}, {"ServiceID": "consul"}):
                self.send("PUT", "catalog/deregister", {"Node": AGENT, **part})

    def _erase_entries(self) -> None:
        """An entry cannot go while another needs it, so this takes several rounds. Raises Tangled."""
        entries = [(kind, entry["Name"]) for kind in self._kinds for entry in self.call("GET", "config/" + kind)]
        while entries:
            left = [key for key in entries if self.send("DELETE", "config/" + "/".join(key)).status != 200]
            if left == entries:
                raise Tangled(f"{self.address} cannot delete {entries}")
            entries = left

    def _external_nodes(self) -> list[str]:
        return [row["Node"] for row in self.call("GET", "catalog/nodes") if row["Node"] != AGENT]

    def fill(self, text: str) -> str:
        """Replace the placeholders of a step."""
        text = re.sub(r'"?\$\((.*?)\)"?', lambda match: str(self._modify_index(match[1])), text)
        return re.sub(r"\$(\w\d|domain)", lambda match: self._ids.get(match[0], NO_SUCH_ID), text)

    def _modify_index(self, reference: str) -> int:
        path, _, name = reference.partition("#")
        rows = self.through_table.read(path) or []
        if isinstance(rows, dict):
            rows = (rows["Services"] or []) if name else [rows]
        for row in rows:
            if name.lower() in ("", *(row.get(field, "").lower() for field in ("ID", "Node", "CheckID"))):
                return int(row["ModifyIndex"])
        return 0

    def run(self, step: Step, number: int) -> Json:
        """Return a step's outcome in its normal form."""
        self._form.step = number
        self.said = ""
        if step.method == "GRANT":
            self.grant(step.path, step.body)
            return {}
        outcome = self._request(step)
        return outcome | {f"call {position}": self._request(call) for position, call in enumerate(step.then)}

    def _request(self, step: Step) -> Json:
        body = json.loads(self.fill(json.dumps(step.body)))
        call = Call.to(step.method, self.fill(step.path), body, self.token_for(step))._replace(
            is_expired=step.is_expired
        )
        self._unused = {table for table in self._unused if not re.search(_WRITTEN_BY[table], step.path)}
        if step.until:
            bodies = (self.through_table.answer(call).body for _ in polls(EXPIRY_WAIT_S))
            return {"status": any(re.search(step.until, str(body)) for body in bodies)}
        answer = self.through_table.answer(call)
        status, body, is_filtered = answer
        self.said = f"{status} {body}"
        if step.method == "DNS":
            return {"status": f"rcode {status}", "body": self._form.of(body, is_ordered=False)}
        if status == 200 and step.saves:
            self._ids[step.saves] = body.get("AccessorID") or body["ID"]
            self._form.labels[self._ids[step.saves]] = f"{step.saves} of step {self._form.step}"
        if status >= 400 and step.path == "txn":
            return {"status": f"{status} denied" if answer.is_denied else status}
        if (status >= 400 and isinstance(body, str)) or step.kind.startswith("verdict"):
            return {"status": status}
        is_ordered = not re.match(r"session|query|agent|catalog/services|connect/intentions($|\?)", step.path)
        return self._form.of_object({"status": status, "body": body, "header": is_filtered}, is_ordered=is_ordered)

    def _resolve(self, call: Call) -> Answer:
        """Ask over TCP, where answers are not cut short."""
        if self._dns_token != call.token:
            self._dns_token = call.token
            self.call("PUT", "agent/token/" + ("default" if self.is_old else "dns"), {"Token": self._dns_token})
        question = DNSRecord.question(call.path, call.body)
        reply = DNSRecord.parse(question.send("127.0.0.1", self._dns_port, tcp=True, timeout=PATIENCE_S))
        records = {}
        for section, rows in (("answer", reply.rr), ("extra", reply.ar)):
            for row in rows:
                data = row.rdata
                is_srv = row.rtype == QTYPE.SRV
                text = f"{data.priority} {data.port} {data.target}" if is_srv else str(data)
                record = {
                    "Section": section,
                    "Type": QTYPE[row.rtype],
                    "Name": str(row.rname).lower(),
                    "TTL": row.ttl,
                }
                record |= {"Data": text.lower(), "Weight": data.weight if is_srv else 0}
                if not re.search("(consul|lictor)-", text):
                    records[str(record)] = record
        return Answer(reply.header.rcode, list(records.values()))

    def state(self, step: Step) -> Json:
        """Return what a step may have changed, as a management token sees it."""
        paths = {"keys": "kv/?recurse", "sessions": "session/list", "queries": "query"}
        if step.kind.startswith(("kv", "txn KV")):
            paths = {"keys": paths["keys"]}
        elif step.path.startswith(("config", "connect")):
            paths = {kind: "config/" + kind for kind in self._kinds if kind in step.kind}
            if "intention" in step.kind:
                paths["intentions"] = "connect/intentions"
        elif step.path.startswith("agent"):
            paths |= {"services": "agent/services", "checks": "agent/checks"}
            paths |= {"node": f"catalog/node/{AGENT}", "health": f"health/node/{AGENT}"}
        elif step.path.startswith(("catalog", "txn")):
            paths["health"] = "health/state/any"
            paths |= {node.lower(): "catalog/node/" + node for node in self._external_nodes()}
        paths = {name: path for name, path in paths.items() if name not in self._unused}
        answers = {name: self.through_table.answer(Call.to("GET", path)) for name, path in paths.items()}
        state = {name: _body_or_status(answer) for name, answer in answers.items()}
        return {"state": self._form.of_object(state, is_ordered=False)}
