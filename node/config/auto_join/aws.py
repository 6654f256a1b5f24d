"""``provider=aws``: lists EC2 instances (API version 2016-11-15) or ECS tasks (2014-11-13) by tag."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import batched
from typing import Any
from urllib.parse import urlencode

import msgspec
from yarl import URL

from node.config.auto_join.aws_environment import endpoint_of, find_credentials, find_region
from node.config.auto_join.client import CloudClient, decode, decode_xml, pages
from node.config.auto_join.errors import AutoJoinError
from node.config.auto_join.sigv4 import Credentials, sign_post

_ADDRESS_PATHS = {
    "private_v4": "privateIpAddress",
    "public_v4": "ipAddress",
    "public_v6": "networkInterfaceSet/item/ipv6AddressesSet/item/ipv6Address",
}
_TASKS_PER_REQUEST = 100


@dataclass(frozen=True)
class _Api:
    """One service in one region."""

    client: CloudClient
    url: URL
    service: str
    region: str
    key: Credentials

    async def post(self, headers: Mapping[str, str], body: bytes) -> bytes:
        now = datetime.now(UTC)
        signed = sign_post(self.url, headers, body, self.key, region=self.region, service=self.service, now=now)
        return await self.client.call(self.url, signed, body)


async def addresses(client: CloudClient, settings: Mapping[str, str]) -> list[str]:
    """Return the addresses of the running instances or tasks that have the tag. Raises AutoJoinError."""
    if bundle := client.environment.get("AWS_CA_BUNDLE"):
        client.trust_only(bundle)
    service = settings.get("service", "ec2")
    region = await find_region(client, settings)
    url = URL(settings.get("endpoint") or endpoint_of(service, region, client.environment)).with_query(None)
    api = _Api(client, url, service, region, await find_credentials(client, settings, region))
    return await (_task_addresses if service == "ecs" else _instance_addresses)(api, settings)


async def _instance_addresses(api: _Api, settings: Mapping[str, str]) -> list[str]:
    form = {
        "Action": "DescribeInstances",
        "Version": "2016-11-15",
        "Filter.1.Name": f"tag:{settings['tag_key']}",
        "Filter.1.Value.1": settings.get("tag_value", ""),
        "Filter.2.Name": "instance-state-name",
        "Filter.2.Value.1": "running",
        "MaxResults": "500",
    }
    steps = f"reservationSet/item/instancesSet/item/{_ADDRESS_PATHS[settings.get('addr_type', 'private_v4')]}"
    path = "/".join(f"{{*}}{step}" for step in steps.split("/"))
    found: list[str] = []
    for _ in pages():
        response = await api.post({"Content-Type": "application/x-www-form-urlencoded"}, urlencode(form).encode())
        root = decode_xml(response, "the DescribeInstances response")
        if not root.tag.endswith("DescribeInstancesResponse"):
            raise AutoJoinError(f"{api.url} is not an EC2 endpoint")
        found += [element.text for element in root.iterfind(path) if element.text]
        form["NextToken"] = root.findtext("{*}nextToken", "")
        if not form["NextToken"]:
            break
    return found


class _Pair(msgspec.Struct):
    """A tag, which has a key, or a detail of an attachment, which has a name."""

    key: str = ""
    name: str = ""
    value: str = ""


class _Attachment(msgspec.Struct):
    details: tuple[_Pair, ...] = ()


class _Task(msgspec.Struct, rename="camel"):
    desired_status: str = ""
    tags: tuple[_Pair, ...] = ()
    attachments: tuple[_Attachment, ...] = ()


class _EcsResponse(msgspec.Struct, rename="camel"):
    cluster_arns: tuple[str, ...] = ()
    task_arns: tuple[str, ...] = ()
    tasks: tuple[_Task, ...] = ()
    next_token: str | None = None


async def _task_addresses(api: _Api, settings: Mapping[str, str]) -> list[str]:
    tag = _Pair(key=settings["tag_key"], value=settings.get("tag_value", ""))
    family = {"family": settings["ecs_family"]} if "ecs_family" in settings else {}
    clusters = [settings["ecs_cluster"]] if "ecs_cluster" in settings else await _list_arns(api, "ListClusters", {})
    found: list[str] = []
    for cluster in clusters:
        arns = await _list_arns(api, "ListTasks", {"cluster": cluster, "desiredStatus": "RUNNING", **family})
        for batch in batched(arns, _TASKS_PER_REQUEST, strict=False):
            request = {"cluster": cluster, "include": ["TAGS"], "tasks": batch}
            for task in (await _call_ecs(api, "DescribeTasks", request)).tasks:
                if tag in task.tags and task.desired_status == "RUNNING":
                    details = (detail for attachment in task.attachments for detail in attachment.details)
                    found += [detail.value for detail in details if detail.name == "privateIPv4Address"][:1]
    return found


async def _list_arns(api: _Api, action: str, request: dict[str, Any]) -> list[str]:
    arns: list[str] = []
    for _ in pages():
        page = await _call_ecs(api, action, request)
        arns += page.cluster_arns + page.task_arns
        if not page.next_token:
            break
        request = request | {"nextToken": page.next_token}
    return arns


async def _call_ecs(api: _Api, action: str, request: Mapping[str, Any]) -> _EcsResponse:
    headers = {
        "Content-Type": "application/x-amz-json-1.1",
        "X-Amz-Target": f"AmazonEC2ContainerServiceV20141113.{action}",
    }
    return decode(await api.post(headers, msgspec.json.encode(request)), _EcsResponse, f"the {action} response")
