"""The cloud providers, against a mock of their APIs and metadata services on loopback."""

import itertools
import json
import ssl
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl

import aiohttp
import botocore.session
import jwt
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from botocore.config import Config
from botocore.credentials import Credentials
from botocore.parsers import create_parser
from botocore.serialize import create_serializer
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from node.config.auto_join import client
from node.config.auto_join.aws_environment import endpoint_of
from node.config.auto_join.errors import AutoJoinError
from node.config.auto_join.lookup import look_up
from node.config.auto_join.sources import parse_source
from node.security.tls.certificates import issue_https_cert
from node.security.tls.contexts import TlsFiles
from node.security.tls.shared_ca import install_shared_ca

pytestmark = [pytest.mark.external, pytest.mark.smoke]  # botocore is the reference


@dataclass
class Request:
    method: str
    url: str
    path: str
    headers: Any
    query: dict[str, str]
    body: bytes

    @property
    def form(self) -> dict[str, str]:
        return dict(parse_qsl(self.body.decode()))


@dataclass
class Cloud:
    """Serves `routes` by path. A route is a response, or a function of the request that returns one."""

    home: Path
    url: str = ""
    routes: dict[str, Any] = field(default_factory=dict)
    requests: list[Request] = field(default_factory=list)

    async def handle(self, raw: web.BaseRequest) -> web.Response:
        request = Request(raw.method, str(raw.url), raw.path, raw.headers, dict(raw.query), await raw.read())
        self.requests.append(request)
        route = self.routes.get(raw.path, (404, ""))
        result = route(request) if callable(route) else route
        status, body = result if isinstance(result, tuple) else (200, result)
        return web.Response(status=status, text=body if isinstance(body, str) else json.dumps(body))

    def sent(self, path: str) -> list[Request]:
        return [request for request in self.requests if request.path == path]

    def file(self, name: str, text: str) -> str:
        path = self.home / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return str(path)

    async def look_up(self, entry: str, **variables: str) -> list[str]:
        environment = {
            "HOME": str(self.home),
            "AWS_EC2_METADATA_SERVICE_ENDPOINT": self.url,
            "AWS_ENDPOINT_URL_STS": f"{self.url}/sts",
            "GCE_METADATA_HOST": self.url.removeprefix("http://"),
            "AZURE_AUTHORITY_HOST": self.url,
            "AZURE_POD_IDENTITY_AUTHORITY_HOST": self.url,
        }
        return await look_up(parse_source(f"{entry} endpoint={self.url}"), environment | variables)


@pytest.fixture
async def cloud(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cloud]:
    mock, send = Cloud(tmp_path), aiohttp.ClientSession.request

    def only_to_the_mock(session: aiohttp.ClientSession, method: str, url: Any, **options: Any) -> Any:
        assert str(url.origin()) == mock.url
        return send(session, method, url, **options)

    monkeypatch.setattr(aiohttp.ClientSession, "request", only_to_the_mock)
    monkeypatch.setattr(client, "RETRY_DELAYS_S", (0.0, 0.0))
    async with RawTestServer(mock.handle, host="127.0.0.1") as server:
        mock.url = f"http://127.0.0.1:{server.port}"
        yield mock


# AWS

AWS = 'provider=aws tag_key="my role" tag_value=a+b'
STATIC = f"{AWS} region=eu-west-1 access_key_id=AKID secret_access_key=hunter2 session_token=to/ken+"
ROLE = {"AccessKeyId": "ROLE", "SecretAccessKey": "role-secret", "Token": "role-token"}
ROLES = "/latest/meta-data/iam/security-credentials/"


def ec2_page(number: int, next_token: str = "") -> str:
    return f"""<?xml version="1.0" encoding="UTF-8"?>
        <DescribeInstancesResponse xmlns="http://ec2.amazonaws.com/doc/2016-11-15/">
        <reservationSet><item><instancesSet><item>
          <privateIpAddress>10.0.0.{number}</privateIpAddress><ipAddress>192.0.2.{number}</ipAddress>
          <networkInterfaceSet><item><privateIpAddress>10.9.9.9</privateIpAddress>
            <ipv6AddressesSet><item><ipv6Address>2001:db8::{number}</ipv6Address></item></ipv6AddressesSet>
          </item></networkInterfaceSet>
        </item><item/></instancesSet></item></reservationSet>
        {next_token and f"<nextToken>{next_token}</nextToken>"}</DescribeInstancesResponse>"""


def assert_signed(request: Request, key: Credentials, service: str = "ec2", region: str = "eu-west-1") -> None:
    """Compare the signature with botocore's."""
    names = ("Content-Type", "X-Amz-Date", "X-Amz-Target", "X-Amz-Security-Token")
    headers = {name: request.headers[name] for name in names if name in request.headers}
    expected = AWSRequest("POST", request.url, headers, request.body)
    expected.context["timestamp"] = headers["X-Amz-Date"]
    signer = SigV4Auth(key, service, region)
    signature = signer.signature(signer.string_to_sign(expected, signer.canonical_request(expected)), expected)
    signer._inject_signature_to_request(expected, signature)
    assert request.headers["Authorization"] == expected.headers["Authorization"]
    assert headers.get("X-Amz-Security-Token") == key.token


async def test_ec2_requests_and_pages_agree_with_botocore(cloud: Cloud) -> None:
    cloud.routes["/"] = lambda request: ec2_page(2) if "NextToken" in request.form else ec2_page(1, "n/+=")
    assert await cloud.look_up(STATIC) == ["10.0.0.1", "10.0.0.2"]
    assert_signed(cloud.requests[1], Credentials("AKID", "hunter2", "to/ken+"))
    operation = botocore.session.get_session().get_service_model("ec2").operation_model("DescribeInstances")
    filters = [{"Name": "tag:my role", "Values": ["a+b"]}, {"Name": "instance-state-name", "Values": ["running"]}]
    parameters = {"Filters": filters, "MaxResults": 500, "NextToken": "n/+="}
    expected = create_serializer("ec2").serialize_to_request(parameters, operation)["body"]
    assert cloud.requests[1].form == {name: str(value) for name, value in expected.items()}
    response = {"status_code": 200, "headers": {}, "body": ec2_page(1).encode()}
    instance = create_parser("ec2").parse(response, operation.output_shape)["Reservations"][0]["Instances"][0]
    ipv6 = instance["NetworkInterfaces"][0]["Ipv6Addresses"][0]["Ipv6Address"]
    assert await cloud.look_up(f"{STATIC} addr_type=public_v4") == [instance["PublicIpAddress"], "192.0.2.2"]
    assert await cloud.look_up(f"{STATIC} addr_type=public_v6") == [ipv6, "2001:db8::2"]


@pytest.mark.parametrize("token", ["imds-token", None], ids=["IMDSv2", "IMDSv1"])
async def test_region_and_role_come_from_instance_metadata(cloud: Cloud, token: str | None) -> None:
    def guarded(body: Any) -> Callable[[Request], Any]:
        return lambda request: body if request.headers.get("X-aws-ec2-metadata-token") == token else (401, "")

    cloud.routes = {
        "/": ec2_page(1),
        "/latest/api/token": lambda request: token if token and request.method == "PUT" else (405, ""),
        "/latest/dynamic/instance-identity/document": guarded({"region": "ap-south-1"}),
        ROLES: guarded("joiner\n"),
        f"{ROLES}joiner": guarded(ROLE),
    }
    assert await cloud.look_up(AWS) == ["10.0.0.1"]
    assert_signed(cloud.requests[-1], Credentials(*ROLE.values()), region="ap-south-1")


async def test_the_order_of_aws_credentials(cloud: Cloud) -> None:
    sts = "<AccessKeyId>WEB</AccessKeyId><SecretAccessKey>web-s</SecretAccessKey><SessionToken>web-t</SessionToken>"
    cloud.routes = {"/": ec2_page(1), "/sts": f'<R xmlns="x"><A><Credentials>{sts}</Credentials></A></R>', "/c": ROLE}
    profile = cloud.file("keys", "[ops]\naws_access_key_id = FILE\naws_secret_access_key = file%s\n")
    steps = [
        ({"AWS_CONTAINER_CREDENTIALS_FULL_URI": f"{cloud.url}/c", "AWS_CONTAINER_AUTHORIZATION_TOKEN": "pod"},
         Credentials(*ROLE.values())),
        ({"AWS_SHARED_CREDENTIALS_FILE": profile, "AWS_PROFILE": "ops"}, Credentials("FILE", "file%s")),
        ({"AWS_WEB_IDENTITY_TOKEN_FILE": cloud.file("jwt", "a.b.c\n"), "AWS_ROLE_ARN": "arn"},
         Credentials("WEB", "web-s", "web-t")),
        ({"AWS_ACCESS_KEY_ID": "ENV", "AWS_SECRET_ACCESS_KEY": "env-s"}, Credentials("ENV", "env-s")),
    ]  # fmt: skip
    variables: dict[str, str] = {}
    for added, key in steps:
        variables |= added
        await cloud.look_up(f"{AWS} region=eu-west-1", **variables)
        assert_signed(cloud.requests[-1], key)
    assert cloud.sent("/c")[0].headers["Authorization"] == "pod"
    assert cloud.sent("/sts")[0].form["WebIdentityToken"] == "a.b.c"


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ("", "found no AWS credentials.*status 404.*Attach an IAM role"),
        ("[default]\nrole_arn = x", "uses role_arn, which is not supported"),
        ("aws_secret_access_key = hunter2", "config is not a valid INI file$"),
    ],
)
async def test_missing_aws_credentials(cloud: Cloud, config: str, message: str) -> None:
    cloud.file(".aws/config", config)
    with pytest.raises(AutoJoinError, match=message):
        await cloud.look_up(f"{AWS} region=eu-west-1")


async def test_ecs_tasks(cloud: Cloud) -> None:
    def task(arn: str) -> dict[str, Any]:
        details = [{"name": "subnetId", "value": "s"}, {"name": "privateIPv4Address", "value": f"10.0.0.{arn}"}]
        tags = [{"key": "my role", "value": "a+b" if arn in ("1", "2", "150") else "other"}]
        return {"desiredStatus": "STOPPED" if arn == "2" else "RUNNING", "tags": tags,
                "attachments": [{"details": details}]}  # fmt: skip

    def ecs(request: Request) -> Any:
        action, body = request.headers["X-Amz-Target"].partition(".")[2], json.loads(request.body)
        if action == "ListClusters":
            return {"clusterArns": ["main"]} if "nextToken" in body else {"clusterArns": [], "nextToken": "n"}
        if action == "ListTasks":
            assert body == {"cluster": "main", "desiredStatus": "RUNNING", "family": "servers"}
            return {"taskArns": [str(number) for number in range(1, 151)], "nextToken": None}
        return {"tasks": list(map(task, body["tasks"]))} if len(body["tasks"]) <= 100 else (400, {})

    cloud.routes = {"/": ecs, "/v4/task": {"TaskARN": "arn:aws:ecs:us-east-2:1:task/main/1"}}
    entry = f"{AWS} service=ecs ecs_family=servers access_key_id=AKID secret_access_key=hunter2"
    assert await cloud.look_up(entry, ECS_CONTAINER_METADATA_URI_V4=f"{cloud.url}/v4") == ["10.0.0.1", "10.0.0.150"]
    assert_signed(cloud.requests[-1], Credentials("AKID", "hunter2"), "ecs", "us-east-2")


def test_default_aws_endpoints() -> None:
    assert endpoint_of("ec2", "eu-west-1", {}) == "https://ec2.eu-west-1.amazonaws.com/"
    assert endpoint_of("ecs", "cn-north-1", {}) == "https://ecs.cn-north-1.amazonaws.com.cn/"


@pytest.fixture(scope="module")
def session() -> botocore.session.Session:
    """A session parses megabytes of service definitions on first use."""
    return botocore.session.Session()


@pytest.mark.parametrize("region", ["us-east-1", "us-gov-west-1", "cn-north-1", "eusc-de-east-1", "us-iso-east-1"])
def test_aws_endpoints_equal_the_sdks(session: botocore.session.Session, region: str) -> None:
    options = [(False, False), (True, False)] + [(False, True), (True, True)] * ("iso" not in region)
    for service, (fips, dual_stack) in itertools.product(("ec2", "ecs", "sts"), options):
        config = Config(use_fips_endpoint=fips, use_dualstack_endpoint=dual_stack)
        sdk = session.create_client(service, region, aws_access_key_id="a", aws_secret_access_key="b", config=config)
        variables = {"AWS_USE_FIPS_ENDPOINT": str(fips), "AWS_USE_DUALSTACK_ENDPOINT": str(dual_stack)}
        assert endpoint_of(service, region, variables) == f"{sdk.meta.endpoint_url}/"


async def test_aws_ca_bundle_is_trusted(tmp_path: Path) -> None:
    files = TlsFiles(tmp_path / "tls")
    install_shared_ca(files.directory, b"s" * 32, b"k" * 32, "api", "dc1")
    issue_https_cert(files.directory, "api", ("127.0.0.1",))
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(files.cert("api-https"), files.key("api-https"))
    mock = Cloud(tmp_path, routes={"/": ec2_page(1)})
    server = RawTestServer(mock.handle, host="127.0.0.1")
    await server.start_server(ssl=tls)
    async with server:
        mock.url = f"https://127.0.0.1:{server.port}"
        assert await mock.look_up(STATIC, AWS_CA_BUNDLE=str(files.ca))
        with pytest.raises(AutoJoinError, match="certificate verification failed"):
            await mock.look_up(STATIC)
        with pytest.raises(AutoJoinError, match="has no certificate"):
            await mock.look_up(STATIC, AWS_CA_BUNDLE=mock.file("empty.pem", ""))


async def test_throttled_requests_are_retried(cloud: Cloud) -> None:
    cloud.routes["/"] = lambda _: (503, "") if len(cloud.requests) < 3 else ec2_page(1)
    assert await cloud.look_up(STATIC) == ["10.0.0.1"]


@pytest.mark.parametrize(
    ("response", "message"),
    [
        ((403, "<Response><Errors><Error><Code>AuthFailure</Code><Message>bad\nAKID to/ken+</Message></Error>"
               "</Errors></Response>"), r"status 403: AuthFailure: bad \*\*\* \*\*\*$"),
        ((400, {"__type": "AccessDeniedException", "message": "no"}), "AccessDeniedException: no$"),
        ((403, {"error": {"code": 403, "message": "Required permission"}}), "403: Required permission$"),
        ((401, {"error": "invalid_client", "error_description": "hunter2"}), r"invalid_client: \*\*\*$"),
        ((503, "[]"), "status 503$"),
        ((302, ""), "status 302$"),
        ("<html/>", "is not an EC2 endpoint"),
        ('<!DOCTYPE a [<!ENTITY b "c">]><DescribeInstancesResponse/>', "not valid XML"),
        (ec2_page(1, "again"), "more than 3 pages"),
        ("x" * 5000, "more than 4096 bytes"),
    ],
    ids=lambda value: str(value)[:24],
)  # fmt: skip
async def test_bad_responses(cloud: Cloud, response: Any, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "PAGES_MAX", 3)
    monkeypatch.setattr(client, "RESPONSE_BYTES_MAX", 4096)
    cloud.routes["/"] = response
    with pytest.raises(AutoJoinError, match=message):
        await cloud.look_up(STATIC)


# Google Cloud

ZONES = "/compute/v1/projects/shop/zones"


def serve_instances(cloud: Cloud) -> None:
    def instance(*addresses: str) -> dict[str, Any]:
        interfaces = [{"networkIP": address} for address in addresses]
        return {"name": "vm", "tags": {"items": ["ssh", "server"]}, "networkInterfaces": interfaces}

    def paged(first: Any, second: Any) -> Callable[[Request], Any]:
        def respond(request: Request) -> Any:
            if request.headers["Authorization"] != "Bearer ya29":
                return 401, {}
            return {"items": [second]} if "pageToken" in request.query else {"items": [first], "nextPageToken": "n"}

        return respond

    cloud.routes[ZONES] = paged({"name": "a"}, {"name": "b"})
    cloud.routes[f"{ZONES}/a/instances"] = {}
    cloud.routes[f"{ZONES}/b/instances"] = paged(instance(), instance("10.0.0.1", "10.9.9.9"))


async def test_gce_with_the_instances_service_account(cloud: Cloud) -> None:
    serve_instances(cloud)
    with pytest.raises(AutoJoinError, match="Set project_name="):
        await cloud.look_up("provider=gce tag_value=server")
    cloud.routes["/computeMetadata/v1/project/project-id"] = "shop"
    cloud.routes["/computeMetadata/v1/instance/service-accounts/default/token"] = {"access_token": "ya29"}
    entry = "provider=gce tag_value=server label_key=env label_value=prod zone_pattern=us-.+"
    assert await cloud.look_up(entry) == ["10.0.0.1"]
    assert all(r.headers["Metadata-Flavor"] == "Google" for r in cloud.requests if "Metadata" in r.path)
    assert cloud.sent(ZONES)[1].query == {"filter": "name eq us-.+", "pageToken": "n"}
    assert cloud.requests[-1].query["filter"] == 'labels.env="prod"'


async def test_gce_matches_tags_without_a_filter_that_the_api_may_reject(cloud: Cloud) -> None:
    serve_instances(cloud)
    cloud.routes["/computeMetadata/v1/instance/service-accounts/default/token"] = {"access_token": "ya29"}
    others = [
        {"name": "vm", "networkInterfaces": [{"networkIP": "10.0.0.2"}], **tags}
        for tags in ({}, {"tags": {"fingerprint": "x"}}, {"tags": {"items": ["server-2"]}})
    ]
    cloud.routes[f"{ZONES}/a/instances"] = lambda request: (
        (400, {}) if "filter" in request.query else {"items": others}
    )
    assert await cloud.look_up("provider=gce project_name=shop tag_value=server") == ["10.0.0.1"]


async def test_gce_with_credentials_files(cloud: Cloud) -> None:
    serve_instances(cloud)
    entry, token_uri = "provider=gce project_name=shop tag_value=server", f"{cloud.url}/token"
    cloud.routes["/token"] = {"access_token": "ya29"}
    user = {"type": "authorized_user", "token_uri": token_uri, "refresh_token": "refresh", "client_secret": "hunter2"}
    cloud.file(".config/gcloud/application_default_credentials.json", json.dumps(user))
    assert await cloud.look_up(entry) == ["10.0.0.1"]
    assert cloud.sent("/token")[-1].form["refresh_token"] == "refresh"

    key = rsa.generate_private_key(65537, 2048)
    pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    account = {"type": "service_account", "token_uri": token_uri, "client_email": "a@b", "private_key": pem.decode()}
    path = cloud.file("key.json", json.dumps(account))
    assert await cloud.look_up(entry, GOOGLE_APPLICATION_CREDENTIALS=path) == ["10.0.0.1"]
    claims = jwt.decode(cloud.sent("/token")[-1].form["assertion"], key.public_key(), ["RS256"], audience=token_uri)
    assert (claims["iss"], claims["scope"]) == ("a@b", "https://www.googleapis.com/auth/compute.readonly")

    for change, message in (({"private_key": "hunter2"}, "not an RSA private key"), ({"type": "x"}, "not supported")):
        with pytest.raises(AutoJoinError, match=message):
            await cloud.look_up(f"{entry} credentials_file={cloud.file('bad.json', json.dumps(account | change))}")


# Azure

INTERFACES = "/subscriptions/sub/providers/Microsoft.Network/networkInterfaces"
TAGGED = "provider=azure subscription_id=sub tag_name=role tag_value=server"


def interface(address: str | None, tags: dict[str, str] | None = None) -> dict[str, Any]:
    return {"tags": tags, "properties": {"ipConfigurations": [{"properties": {"privateIPAddress": address}}]}}


async def test_azure_tags_with_a_service_principal(cloud: Cloud) -> None:
    server = {"role": "server"}
    first = [interface("10.0.0.1", server), interface("10.0.0.8"), interface("10.0.0.9", {"role": "db"})]
    cloud.routes = {
        "/tenant/oauth2/v2.0/token": {"access_token": "ya29"},
        INTERFACES: {"value": first, "nextLink": f"{cloud.url}/next?$skiptoken=a%2Bb"},
        "/next": {"value": [interface(None, server), interface("10.0.0.2", server)], "nextLink": None},
    }
    found = await cloud.look_up(f'{TAGGED} secret_access_key="a+b="', ARM_TENANT_ID="tenant", ARM_CLIENT_ID="app")
    assert found == ["10.0.0.1", "10.0.0.2"]
    scope = f"{cloud.url}/.default"
    form = {"grant_type": "client_credentials", "client_id": "app", "client_secret": "a+b=", "scope": scope}
    assert cloud.requests[0].form == form
    assert cloud.requests[2].query == {"$skiptoken": "a+b"}
    assert cloud.requests[2].headers["Authorization"] == "Bearer ya29"

    token_file = cloud.file("jwt", "a.b.c")
    await cloud.look_up(
        TAGGED, AZURE_TENANT_ID="tenant", AZURE_CLIENT_ID="app", AZURE_FEDERATED_TOKEN_FILE=token_file
    )
    assert cloud.requests[3].form["client_assertion"] == "a.b.c"


async def test_an_incomplete_service_principal_is_reported(cloud: Cloud, caplog: pytest.LogCaptureFixture) -> None:
    cloud.routes = {"/metadata/identity/oauth2/token": {"access_token": "ya29"}, INTERFACES: {"value": []}}
    await cloud.look_up(f"{TAGGED} client_id=app", ARM_TENANT_ID="tenant")
    assert "the Azure service principal lacks secret_access_key" in caplog.text


async def test_azure_scale_set_with_a_managed_identity(cloud: Cloud) -> None:
    path = (
        "/subscriptions/sub/resourceGroups/g/providers/Microsoft.Compute/virtualMachineScaleSets/s/networkInterfaces"
    )
    cloud.routes = {
        "/metadata/identity/oauth2/token": {"access_token": "ya29"},
        path: {"value": [interface("10.0.0.1")]},
    }
    entry = "provider=azure resource_group=g vm_scale_set=s"
    assert await cloud.look_up(entry, ARM_SUBSCRIPTION_ID="sub", AZURE_CLIENT_ID="app") == ["10.0.0.1"]
    assert (cloud.requests[0].headers["Metadata"], cloud.requests[0].query["client_id"]) == ("true", "app")

    cloud.routes[INTERFACES] = {"value": [], "nextLink": cloud.url.replace("127.0.0.1", "localhost")}
    with pytest.raises(AutoJoinError, match="so it is not followed"):
        await cloud.look_up(TAGGED)


async def test_azure_identity_of_an_app_service(cloud: Cloud) -> None:
    cloud.routes = {"/msi/token": {"access_token": "ya29"}, INTERFACES: {"value": []}}
    entry = "provider=azure subscription_id=sub tag_name=role tag_value=server"
    await cloud.look_up(entry, IDENTITY_ENDPOINT=f"{cloud.url}/msi/token", IDENTITY_HEADER="hunter2")
    assert (cloud.requests[0].headers["X-IDENTITY-HEADER"], cloud.requests[0].query["api-version"]) == (
        "hunter2",
        "2019-08-01",
    )
    with pytest.raises(AutoJoinError, match="Azure Arc is not supported"):
        await cloud.look_up(entry, IDENTITY_ENDPOINT=f"{cloud.url}/msi/token", IMDS_ENDPOINT=cloud.url)
