"""The hook program that publishes the TXT records of DNS-01 challenges."""

import asyncio
import signal
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509

from node.server.keys.acme import dns_challenge
from node.server.keys.acme.directory import Directory, new_account_key, signing_request
from node.server.keys.acme.dns_challenge import PRESENT, published, run_hook
from node.server.keys.acme.schedule import OrderError
from proxy.identity.ingress_tls import names_of
from raftstate.entries.kinds.acme_certificate import DNS_01, AcmeEntry
from raftstate.model.rows.acme import AcmeChallenge
from tests.support.nodes.processes import is_running
from tests.support.promises import eventually
from tests.support.trust.pebble import local_dns, local_pebble


def hook(folder: Path, script: str) -> str:
    path = folder / "dns hook"
    path.write_text(f'#!/bin/sh\ncd "{folder}"\n{script}\n')
    path.chmod(0o700)
    return str(path)


async def test_arguments_are_passed_without_a_shell(tmp_path: Path) -> None:
    await run_hook(hook(tmp_path, 'printf "%s\\n" "$@" > arguments'), PRESENT, "a b; $HOME", "*")
    assert (tmp_path / "arguments").read_text().splitlines() == ["present", "a b; $HOME", "*"]


async def test_a_failure_has_the_exit_code_but_not_the_output(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(OrderError) as caught:
        await run_hook(hook(tmp_path, "echo api-key; echo api-key >&2; exit 3"), PRESENT, "name.", "value")
    assert str(caught.value) == "acme_dns_hook present name. exited with 3"
    assert "api-key" not in "".join(capfd.readouterr())


async def test_a_server_without_a_hook_names_the_setting() -> None:
    with pytest.raises(OrderError, match="acme_dns_hook on every server"):
        await run_hook("", PRESENT, "name.", "value")


async def test_a_hook_that_hangs_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    started: list[asyncio.subprocess.Process] = []
    create = asyncio.create_subprocess_exec

    async def recording(*command: str, **options: Any) -> asyncio.subprocess.Process:
        started.append(await create(*command, **options))
        return started[-1]

    monkeypatch.setattr(asyncio, "create_subprocess_exec", recording)
    monkeypatch.setattr(dns_challenge, "HOOK_TIMEOUT_S", 0.05)
    with pytest.raises(OrderError, match="did not finish"):
        await run_hook(hook(tmp_path, "sleep 60"), PRESENT, "name.", "value")
    assert started[0].returncode == -signal.SIGKILL, "the hook must be reaped"


async def test_a_cancelled_order_kills_the_hook_and_its_children_and_cleans_up(tmp_path: Path) -> None:
    program = hook(tmp_path, '[ "$1" = cleanup ] && exec touch cleaned\nsleep 60 & echo $! > new; mv new pid; wait')

    async def order() -> None:
        async with published([AcmeChallenge("a.example", "token", "answer")], partial(run_hook, program)):
            pass

    task = asyncio.create_task(order())
    await eventually((tmp_path / "pid").exists)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    await eventually(lambda: not is_running((tmp_path / "pid").read_text().strip()))
    assert (tmp_path / "cleaned").exists()


@pytest.mark.external
async def test_pebble_validates_a_wildcard_and_its_apex_by_the_published_records(tmp_path: Path) -> None:
    with local_dns() as dns, local_pebble(tmp_path, dns_server=dns.address) as pebble:
        record = r"{\"host\": \"$2\", \"value\": \"$3\"}"
        script = f'[ "$1" = present ] && do=set || do=clear\ncurl -fsS -d "{record}" {dns.management}/$do-txt'
        form = AcmeEntry(
            hosts=("shop.example", "*.shop.example"),
            directory=pebble.directory,
            directory_ca_cert=pebble.authority,
            challenge=DNS_01,
        )

        async def issue(program: str) -> str:
            client = Directory(form, new_account_key(), "", "")
            order = await client.order(signing_request(form)[1])
            async with published([one.challenge for one in order.challenges], partial(run_hook, program)) as failed:
                assert not failed
                return await client.finish(order)

        with pytest.raises(OrderError) as caught:
            await issue(hook(tmp_path, "exit 0"))
        assert caught.value.hosts.keys() == set(form.hosts)
        chain = await issue(hook(tmp_path, script))
    assert names_of(x509.load_pem_x509_certificates(chain.encode())[0]) == set(form.hosts)
