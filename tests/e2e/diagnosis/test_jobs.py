"""Every declared job is made to raise, in running clusters with sidecars and gateways."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from node.agent.servers.rediscovery import rejoin_replaced_cluster
from node.api.envoy.hostnames import Hostnames
from node.jobs import AgentJob, ClientJob
from node.tasks import Tasks
from proxy.net import jobs
from proxy.net.jobs import Job, OnFailure, ProxyJob, Supervisor, Work
from tests.support.gateways.mesh_gateways import Gateway
from tests.support.nodes.federation import Datacenter, Federation, federation
from tests.support.nodes.in_process import whole_node
from tests.support.nodes.peering import export, peer
from tests.support.nodes.small_mesh import poll
from tests.support.promises import eventually
from tests.support.sidecars.linked_mesh import Workload, allow

pytestmark = pytest.mark.slow

DECLARED = [job for role in Job.__subclasses__() for job in role]
ESSENTIAL = [job for job in DECLARED if job.on_failure is OnFailure.EXIT]
RESTARTED = [job for job in DECLARED if job not in ESSENTIAL]
SETTINGS = 'primary_datacenter = "dc1"\n[limits]\nsession_ttl_min = "1s"\n[audit_log]\nenabled = true'


class PlantedBug(Exception):
    pass


class Faults:
    """Stands between the supervisor and the real jobs."""

    def __init__(self) -> None:
        self.once: set[Job] = set()
        """These raise at their next start."""
        self.always: set[Job] = set()
        self.starts: Counter[Job] = Counter()
        self.real_bugs: list[Exception] = []
        self._running: dict[asyncio.Task[Any], Job] = {}
        self._interrupted: set[asyncio.Task[Any]] = set()

    async def run(self, job: Job, work: Work) -> None:
        if job in self.once | self.always:
            self.once.discard(job)
            raise PlantedBug("a secret")
        task = asyncio.current_task()
        self.starts[job] += 1
        self._running[task] = job
        try:
            await work()
        except asyncio.CancelledError:
            if task not in self._interrupted:
                raise
            self._interrupted.remove(task)
            task.uncancel()
            raise PlantedBug from None
        except Exception as error:
            self.real_bugs.append(error)
            raise
        finally:
            del self._running[task]

    async def interrupt(self, job: Job) -> None:
        """Make each instance of a job raise wherever it is waiting, and wait until the job runs again."""
        starts = self.starts[job]
        tasks = [task for task, running in self._running.items() if running is job]
        self._interrupted.update(tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await eventually(lambda: self.starts[job] > starts)


@pytest.fixture
def faults(monkeypatch: pytest.MonkeyPatch) -> Faults:
    faults = Faults()
    run = Supervisor.run
    monkeypatch.setattr(Supervisor, "run", lambda self, job, work: run(self, job, partial(faults.run, job, work)))
    return faults


@pytest.fixture
async def fed(tmp_path: Path) -> AsyncIterator[Federation]:
    async with federation(tmp_path, datacenters=0) as made:
        yield made


@pytest.fixture
async def stack(fed: Federation) -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as stack:
        yield stack


async def start_clusters(fed: Federation) -> None:
    """Start a primary with a client agent, a secondary behind NAT, and a peer with ACLs."""
    nodes = fed.add("dc1", clients=1, settings=SETTINGS).config.nodes
    fed.add("dc2", join="dc1", dialable=False, settings=SETTINGS)
    fed.add("eu", has_key=False, acl=True)
    certificate = str(nodes["client-1"].data_dir / "https.pem")
    nodes["client-1"] = replace(nodes["client-1"], auto_encrypt=True, https_cert_file=certificate)
    nodes["server-1"] = replace(nodes["server-1"], auto_encrypt=True, container_address="127.0.0.2")
    await asyncio.gather(*(datacenter.start() for datacenter in fed.datacenters.values()))
    await fed["dc1"].wait_for_links({"dc2": "up"})
    await peer(fed["dc1"], fed["eu"], "us", "eu")


async def require_jwts(datacenter: Datacenter, service: str, keys: Path) -> None:
    provider = {"Kind": "jwt-provider", "Name": "login", "JSONWebKeySet": {"Local": {"Filename": str(keys)}}}
    intentions = {"Sources": [{"Name": "*", "Action": "allow"}], "JWT": {"Providers": [{"Name": "login"}]}}
    await datacenter.put("/v1/config", provider)
    await datacenter.put("/v1/config", {"Kind": "service-defaults", "Name": service, "Protocol": "http"})
    await datacenter.put("/v1/config", {"Kind": "service-intentions", "Name": service, **intentions})


async def start_remaining_jobs(stack: AsyncExitStack, datacenter: Datacenter) -> None:
    """Start the jobs that only Envoy and Consul's configuration files would."""
    hostnames = Hostnames(lambda: None)
    stack.push_async_callback(hostnames.close)
    await hostnames.watch(["localhost"], 0)
    tasks = Tasks("test")
    stack.push_async_callback(tasks.close)
    client = datacenter.nodes["client-1"].member
    tasks.start_job(ClientJob.CLUSTER_REJOIN, partial(rejoin_replaced_cluster, client, AsyncMock()))


async def test_every_job_resumes_after_it_raises(
    faults: Faults, fed: Federation, stack: AsyncExitStack, tmp_path: Path
) -> None:
    faults.once.update(RESTARTED)
    await start_clusters(fed)
    dc1, dc2, eu = fed.datacenters.values()
    await require_jwts(eu, "shop", tmp_path / "keys.json")
    shop = await Workload(stack, eu, "shop").start(has_ttl_check=True)
    await Workload(stack, dc2, "api").start()
    web = await Workload(stack, dc1, "web", "client-1").start("api@dc2", workers=2)
    await Gateway(stack, dc1).start()
    await Gateway(stack, dc2).start()
    await start_remaining_jobs(stack, dc1)
    check = {"Name": "shop", "TCP": f"127.0.0.1:{shop.app.port}", "Interval": "1s"}
    await eu.put("/v1/agent/check/register", check)

    async def not_started() -> list[Job]:
        return [job for job in RESTARTED if not faults.starts[job]]

    await eventually(not_started, equals=[])
    await asyncio.gather(*map(faults.interrupt, RESTARTED))

    # The call needs the agent's link and views, federation, replication and the workers.
    await allow(dc1, "web", "api")
    (upstream,) = web.runner.ports.upstreams
    await web.until_reply(upstream, "api@dc2")
    await dc1.put("/v1/session/create", {"TTL": "1s", "Checks": []})
    await eventually(lambda: dc1.get("/v1/session/list"), equals=[])
    await export(eu, us=["shop"])
    await poll(lambda: dc1.get("/v1/peering/eu"), lambda row: row["StreamStatus"]["ImportedServices"] == ["shop"])
    await poll(lambda: eu.get("/v1/agent/checks"), lambda checks: checks["shop"]["Status"] == "passing")
    await shop.app.stop()
    await poll(lambda: eu.get("/v1/agent/checks"), lambda checks: checks["shop"]["Status"] == "critical")
    assert faults.real_bugs == []


@pytest.mark.parametrize("job", ESSENTIAL, ids=lambda job: job.label)
async def test_an_essential_job_ends_the_process(
    job: Job, faults: Faults, fed: Federation, stack: AsyncExitStack
) -> None:
    faults.once.add(job)
    config = fed.add("dc1").config
    reasons: list[str] = []
    node = whole_node(config, "server-1", on_stop=reasons.append)
    await node.start()
    stack.push_async_callback(node.stop)
    node.extend(AsyncMock())
    await eventually(lambda: bool(reasons))
    assert reasons == [f"the job {job.label} has failed"]
    assert node.failed


async def test_status_names_the_jobs_that_keep_failing_until_they_recover(
    faults: Faults, fed: Federation, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    faults.always.update((AgentJob.NODE_WARNINGS, ProxyJob.TIMERS))
    datacenter = fed.add("dc1")
    await datacenter.start()
    web = await Workload(stack, datacenter, "web").start()

    async def findings() -> list[str]:
        status = await datacenter.get("/v1/mesh/status")
        texts = [problem["Text"] for problem in status["Troubles"] if problem["Code"] == "job-failing"]
        return sorted(text.partition(",")[0] for text in texts)

    await eventually(
        findings,
        equals=[
            "the background job node-warnings of the agent on server-1 keeps failing with PlantedBug",
            "the background job timers of the proxy of web-1 on server-1 keeps failing with PlantedBug",
        ],
    )
    metrics = await datacenter.request("GET", "/v1/agent/metrics?format=prometheus")
    assert 'lictor_job_failing{name="node-warnings"} 1\n' in metrics.text
    assert 'lictor_job_failures_total{name="liveness"} 0\n' in metrics.text
    assert 'lictor_job_failing{name="timers"} 1\n' in web.runner.sidecar.metrics.render()
    listing = await datacenter.request("GET", "/v1/agent/jobs")
    assert [row["Name"] for row in listing.json() if row["Failing"]] == ["node-warnings"]
    assert "a secret" not in listing.text

    faults.always.clear()
    monkeypatch.setattr(jobs, "RECOVERY_S", 0.0)
    await eventually(findings, equals=[])
