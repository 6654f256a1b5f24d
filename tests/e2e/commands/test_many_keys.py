"""``lictor apply`` and ``lictor kv import`` with many objects, through a client agent with ACLs."""

import asyncio
import io
import json
import re
import shlex
from contextlib import redirect_stderr, redirect_stdout
from unittest import mock

from cli.main import main
from node.api.client import client
from tests.support.nodes.federation import federation

RULES = """
key_prefix "app/" { policy = "write" }
service "api" { policy = "write" intentions = "write" }
"""


async def lictor(datacenter, token, line):
    """Return a command's exit code, its output and errors, and the socket and target of each request."""
    flags = ["-http-addr", datacenter.config.node("client-1").http_endpoint, "-token", token]
    with (
        redirect_stdout(io.StringIO()) as output,
        redirect_stderr(output),
        mock.patch.object(client, "send_request", wraps=client.send_request) as sent,
        mock.patch("node.api.client.idle_connections.WRITE_IDLE_S_MAX", 60),
    ):
        code = await asyncio.to_thread(main, [*shlex.split(line), *flags])
    return code, output.getvalue(), [(call.args[0], call.args[2]) for call in sent.call_args_list]


async def test_a_restricted_token_needs_few_requests(tmp_path):
    def file(content):
        (tmp_path / "file.json").write_text(json.dumps(content))
        return tmp_path / "file.json"

    keys = [f"app/{number:03}" for number in range(200)]
    async with federation(tmp_path, datacenters=1, clients=1, acl=True) as fed:
        dc = fed["dc1"]
        await dc.put("/v1/acl/policy", {"Name": "app", "Rules": RULES})
        token = (await dc.put("/v1/acl/token", {"Policies": [{"Name": "app"}]}))["SecretID"]

        exported = file([{"key": key, "value": "eA=="} for key in (*keys, "secret")])
        code, output, requests = await lictor(dc, token, f"kv import @{exported}")
        assert (code, re.findall("Imported: (.*)", output)) == (1, keys[:192])
        assert "cannot import secret: Permission denied" in output
        assert len(requests) < 8
        assert len({sock for sock, _ in requests}) == 1
        undo = re.search("To undo it: lictor (undo \\S+)", output)[1]

        desired = file({"KV": dict.fromkeys(keys, "x")})
        code, output, requests = await lictor(dc, token, f"apply -dry-run {desired}")
        assert (code, re.findall(r"\+ key (.*)", output)) == (0, keys[192:])
        assert len(requests) < 10
        assert len({sock for sock, _ in requests}) == 1

        hidden = file({"KV": {"app/000": "x", "secret": "x"}})
        code, output, _ = await lictor(dc, token, f"apply -dry-run {hidden}")
        assert code == 1
        assert "Permission denied" in output

        assert (await lictor(dc, dc.token, undo))[0] == 0
        assert (await lictor(dc, token, "kv get app/000"))[0] == 1

        rows = [{"Source": "web", "Destination": name, "Action": "allow"} for name in ("api", "api:one", "db")]
        assert (await lictor(dc, dc.token, f"apply {file({'Intentions': rows})}"))[0] == 0
        listed = await dc.get("/v1/connect/intentions?destination=api")
        assert sorted(row["DestinationName"] for row in listed) == ["api", "one"]
        _, output, requests = await lictor(dc, token, f"apply {file({'Intentions': rows[:2]})}")
        assert "Nothing to do" in output
        assert "/v1/connect/intentions?destination=api" in [target for _, target in requests]
