"""Finds the AWS region, endpoints and credentials, in the same places and order as the AWS SDK for Go."""

import configparser
import re
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from node.config.auto_join.client import BadStatus, CloudClient, decode, decode_xml, read_file
from node.config.auto_join.errors import AutoJoinError
from node.config.auto_join.sigv4 import Credentials
from raftstate.model.values.address import is_loopback

INSTANCE_METADATA = "http://169.254.169.254"
INSTANCE_METADATA_IPV6 = "http://[fd00:ec2::254]"
CONTAINER_METADATA = "http://169.254.170.2"
_CONTAINER_HOSTS = ("localhost", "169.254.170.2", "169.254.170.23", "fd00:ec2::23")
"""The hosts, besides loopback addresses, that may serve container credentials without TLS."""
_DOMAINS = {
    "cn-": ("amazonaws.com.cn", "api.amazonwebservices.com.cn"),
    "eusc-": ("amazonaws.eu", "api.amazonwebservices.eu"),
    "us-iso-": ("c2s.ic.gov", "api.aws.ic.gov"),
    "us-isob-": ("sc2s.sgov.gov", "api.aws.scloud"),
    "eu-isoe-": ("cloud.adc-e.uk", "api.cloud-aws.adc-e.uk"),
    "us-isof-": ("csp.hci.ic.gov", "api.aws.hci.ic.gov"),
    "": ("amazonaws.com", "api.aws"),
}
"""By region prefix: the domain of a partition's endpoints, and that of its dual-stack ones."""
_UNSUPPORTED_PROFILE_KEYS = ("role_arn", "credential_process", "sso_session", "sso_start_url")


class _RoleCredentials(msgspec.Struct, rename="pascal"):
    access_key_id: str
    secret_access_key: str
    token: str = ""


class _IdentityDocument(msgspec.Struct):
    region: str


class _Task(msgspec.Struct):
    arn: str = msgspec.field(name="TaskARN")


def endpoint_of(service: str, region: str, environment: Mapping[str, str]) -> str:
    """Return the URL of a service in a region."""
    if url := environment.get(f"AWS_ENDPOINT_URL_{service.upper()}") or environment.get("AWS_ENDPOINT_URL"):
        return url
    fips, dual_stack = (
        environment.get(f"AWS_USE_{name}_ENDPOINT", "").lower() == "true" for name in ("FIPS", "DUALSTACK")
    )
    domains = next(domains for prefix, domains in _DOMAINS.items() if region.startswith(prefix))
    is_always_fips = region.startswith("us-gov-") and service != "ecs" and not dual_stack
    return f"https://{service}{'-fips' if fips and not is_always_fips else ''}.{region}.{domains[dual_stack]}/"


async def find_region(client: CloudClient, settings: Mapping[str, str]) -> str:
    """Return the configured region, or else the one that this task or instance runs in. Raises AutoJoinError."""
    try:
        if "region" in settings:
            region = settings["region"]
        elif url := client.environment.get("ECS_CONTAINER_METADATA_URI_V4"):
            arn = decode(await client.metadata(f"{url}/task", {}), _Task, "the task metadata").arn
            region = "".join(arn.split(":")[3:4])
        else:
            document = await _instance_metadata(client, "dynamic/instance-identity/document")
            region = decode(document, _IdentityDocument, "the instance identity document").region
    except AutoJoinError as error:
        raise AutoJoinError(f"cannot determine the region: {error}. Set region=") from None
    if not re.fullmatch(r"[a-z0-9-]+", region):
        raise AutoJoinError("the region is invalid: set region= to a name such as us-east-1")
    return region


async def find_credentials(client: CloudClient, settings: Mapping[str, str], region: str) -> Credentials:
    """Return the first credentials that are configured. Raises AutoJoinError."""
    environment = client.environment
    key = (
        _static(settings, "access_key_id", "secret_access_key", "session_token")
        or _static(environment, "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")
        or await _web_identity(client, region)
        or _profile(environment)
        or await _container_role(client)
        or await _instance_role(client)
    )
    return Credentials(client.secret(key.key_id), client.secret(key.secret), client.secret(key.session_token))


def _static(values: Mapping[str, str], key_id: str, secret: str, session_token: str) -> Credentials | None:
    if values.get(key_id) and values.get(secret):
        return Credentials(values[key_id], values[secret], values.get(session_token, ""))
    return None


async def _web_identity(client: CloudClient, region: str) -> Credentials | None:
    environment = client.environment
    if not (path := environment.get("AWS_WEB_IDENTITY_TOKEN_FILE")):
        return None
    if not environment.get("AWS_ROLE_ARN"):
        raise AutoJoinError("AWS_WEB_IDENTITY_TOKEN_FILE is set: set AWS_ROLE_ARN too")
    form = {
        "Action": "AssumeRoleWithWebIdentity",
        "Version": "2011-06-15",
        "RoleArn": environment["AWS_ROLE_ARN"],
        "RoleSessionName": environment.get("AWS_ROLE_SESSION_NAME") or "lictor-auto-join",
        "WebIdentityToken": client.secret(read_file(path).decode(errors="replace").strip()),
    }
    root = decode_xml(await client.post_form(endpoint_of("sts", region, environment), form), "the STS response")
    names = ("AccessKeyId", "SecretAccessKey", "SessionToken")
    key = _static({name: root.findtext(f".//{{*}}Credentials/{{*}}{name}", "") for name in names}, *names)
    if key is None:
        raise AutoJoinError("the STS response contains no credentials")
    return key


def _profile(environment: Mapping[str, str]) -> Credentials | None:
    name = environment.get("AWS_PROFILE") or "default"
    directory = Path(environment.get("HOME") or "~").expanduser() / ".aws"
    config = environment.get("AWS_CONFIG_FILE") or directory / "config"
    credentials = environment.get("AWS_SHARED_CREDENTIALS_FILE") or directory / "credentials"
    profile = _section(config, name if name == "default" else f"profile {name}") | _section(credentials, name)
    if not profile and name != "default":
        raise AutoJoinError(f"AWS_PROFILE is {name}, but neither {config} nor {credentials} has that profile")
    for key in _UNSUPPORTED_PROFILE_KEYS:
        if key in profile:
            raise AutoJoinError(
                f"the AWS profile {name} uses {key}, which is not supported: use an instance role or an access key, "
                "or run the AWS CLI with exec="
            )
    return _static(profile, "aws_access_key_id", "aws_secret_access_key", "aws_session_token")


def _section(path: str | Path, name: str) -> dict[str, str]:
    """Return a section of an INI file; empty if the section or the file is missing."""
    parser = configparser.RawConfigParser(strict=False, inline_comment_prefixes=("#", ";"))
    try:
        parser.read(path, encoding="utf-8")
    except configparser.Error, UnicodeDecodeError:
        raise AutoJoinError(f"{path} is not a valid INI file") from None  # the parser's message quotes the line
    return dict(parser[name]) if name in parser else {}


async def _container_role(client: CloudClient) -> Credentials | None:
    environment = client.environment
    if path := environment.get("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"):
        url = f"{CONTAINER_METADATA}/{path.lstrip('/')}"
    elif not (url := environment.get("AWS_CONTAINER_CREDENTIALS_FULL_URI", "")):
        return None
    parts = urlsplit(url)
    if parts.scheme != "https" and parts.hostname not in _CONTAINER_HOSTS and not is_loopback(parts.hostname or ""):
        raise AutoJoinError("AWS_CONTAINER_CREDENTIALS_FULL_URI must use https, loopback, or the ECS or EKS agent")
    # Redact the path from messages: on ECS, knowing it is enough to get the credentials.
    client.secret(parts.path if len(parts.path) > 20 else "")
    token = environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN", "")
    if token_file := environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"):
        token = read_file(token_file).decode(errors="replace").strip()
    return _role_credentials(await client.metadata(url, {"Authorization": client.secret(token)} if token else {}))


async def _instance_role(client: CloudClient) -> Credentials:
    path = "meta-data/iam/security-credentials/"
    try:
        role = (await _instance_metadata(client, path)).decode(errors="replace").partition("\n")[0].strip()
        return _role_credentials(await _instance_metadata(client, f"{path}{role}"))
    except AutoJoinError as error:
        raise AutoJoinError(
            f"found no AWS credentials: {error}. Attach an IAM role to the instance, or set AWS_ACCESS_KEY_ID and "
            "AWS_SECRET_ACCESS_KEY"
        ) from None


def _role_credentials(response: bytes) -> Credentials:
    role = decode(response, _RoleCredentials, "the role's credentials")
    return Credentials(role.access_key_id, role.secret_access_key, role.token)


async def _instance_metadata(client: CloudClient, path: str) -> bytes:
    """Read a path with IMDSv2, or with IMDSv1 if the service issues no session token."""
    environment = client.environment
    if environment.get("AWS_EC2_METADATA_DISABLED", "").lower() == "true":
        raise AutoJoinError("AWS_EC2_METADATA_DISABLED is set")
    ipv6 = environment.get("AWS_EC2_METADATA_SERVICE_ENDPOINT_MODE", "").lower() == "ipv6"
    default = INSTANCE_METADATA_IPV6 if ipv6 else INSTANCE_METADATA
    base = (environment.get("AWS_EC2_METADATA_SERVICE_ENDPOINT") or default).rstrip("/")
    headers = {}
    try:
        token = await client.metadata(
            f"{base}/latest/api/token", {"X-aws-ec2-metadata-token-ttl-seconds": "60"}, "PUT"
        )
        headers["X-aws-ec2-metadata-token"] = client.secret(token.decode(errors="replace"))
    except AutoJoinError as error:
        # In a container, the token response may exceed its hop limit and never arrive.
        rejected = isinstance(error, BadStatus) and error.status not in (403, 404, 405)
        if rejected or environment.get("AWS_EC2_METADATA_V1_DISABLED", "").lower() == "true":
            raise
    return await client.metadata(f"{base}/latest/{path}", headers)
