"""HAProxy, which discovers instances through SRV records."""

import asyncio
from collections import Counter

import aiohttp

CONFIG = """
global
    log stderr local0 warning
defaults
    mode http
    timeout connect 1s
    timeout client 5s
    timeout server 5s
    retries 2
    option redispatch 1
resolvers lictor
    nameserver agent 127.0.0.1:{dns}
    accepted_payload_size 8192
    timeout resolve 100ms
    timeout retry 200ms
    hold valid 100ms
    hold obsolete 0s
    hold nx 0s
frontend front
    bind 127.0.0.1:{front}
    default_backend web
backend web
    balance roundrobin
    server-template web 4 _web._tcp.service.consul resolvers lictor resolve-prefer ipv4 init-addr none
"""


async def served_by(url: str) -> str:
    try:
        async with aiohttp.ClientSession() as http, http.get(url) as answer:
            return await answer.text() if answer.status == 200 else f"status {answer.status}"
    except aiohttp.ClientError as error:
        return type(error).__name__


async def until_served_by(url: str, wanted: set[str]) -> None:
    async with asyncio.timeout(20):
        while True:
            seen = Counter([await served_by(url) for _ in range(12)])
            if set(seen) == wanted:
                return
            await asyncio.sleep(0.1)
