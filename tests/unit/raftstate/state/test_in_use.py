"""A certificate or JWT provider that is in use cannot be deleted."""

from typing import Any

import pytest

from raftstate.state import commands as c
from tests.support.state.log import Log

JWT = {"Providers": [{"Name": "it"}]}
PROVIDER = c.SetConfigEntry("jwt-provider", "it", {"JSONWebKeySet": {"Remote": {"URI": "https://login.example"}}})
CERTIFICATES = [
    c.SetConfigEntry("inline-certificate", "it", {"Certificate": "chain", "PrivateKey": "sealed:"}),
    c.SetConfigEntry("file-system-certificate", "it", {"Certificate": "/chain", "PrivateKey": "/key"}),
    c.SetConfigEntry("acme-certificate", "it", {"Hosts": ["shop.example"]}),
]


def gateway(**listener: Any) -> c.SetConfigEntry:
    return c.SetConfigEntry("api-gateway", "user", {"Listeners": [{"Name": "web", "Port": 8443, **listener}]})


def intentions(source: dict[str, Any], **more: Any) -> c.SetConfigEntry:
    return c.SetConfigEntry("service-intentions", "user", {"Sources": [{"Name": "web", **source}], **more})


USES = [
    *((one, gateway(TLS={"Certificates": [{"Kind": one.kind, "Name": "it"}]})) for one in CERTIFICATES),
    (PROVIDER, gateway(Default={"JWT": JWT})),
    (PROVIDER, gateway(Override={"JWT": JWT})),
    (PROVIDER, c.SetConfigEntry("http-route", "user", {"Rules": [{"Filters": {"JWT": JWT}}]})),
    (PROVIDER, intentions({"Action": "allow"}, JWT=JWT)),
    (PROVIDER, intentions({"Action": "allow", "JWT": JWT})),
    (PROVIDER, intentions({"Action": "allow", "JWT": {"Providers": [{"Name": "other"}]}}, JWT=JWT)),
    (PROVIDER, intentions({"Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}, "JWT": JWT}]})),
]
each_use = pytest.mark.parametrize(("used", "user"), USES)


def deletion(of: c.SetConfigEntry) -> c.DeleteConfigEntry:
    return c.DeleteConfigEntry(of.kind, of.name)


def batch(*commands: Any) -> c.Batch:
    return c.Batch(tuple(map(c.BatchChange, commands)))


@each_use
def test_the_deletion_is_rejected_and_names_the_user(used: c.SetConfigEntry, user: c.SetConfigEntry) -> None:
    log = Log()
    log.do(user)  # a forward reference
    log.do(deletion(used))  # there is nothing to delete
    log.do(used)
    for command in (deletion(used), batch(deletion(used))):
        _, text = log.refused(command)
        assert text.startswith(f"cannot delete {used.kind} 'it': it is in use by ")
        assert "user" in text


@each_use
def test_a_batch_is_checked_on_its_final_state(used: c.SetConfigEntry, user: c.SetConfigEntry) -> None:
    log = Log()
    log.do(used)
    log.refused(batch(deletion(used), user))
    log.do(batch(user, deletion(used), used))
    log.do(batch(deletion(used), deletion(user)))


@each_use
def test_the_log_of_older_servers_replays(used: c.SetConfigEntry, user: c.SetConfigEntry) -> None:
    log = Log(level=1)
    for command in (used, user, deletion(used)):
        log.do(command)


def test_a_certificate_of_another_kind_with_the_same_name_is_not_in_use() -> None:
    log = Log()
    for command in (*CERTIFICATES, USES[0][1], deletion(CERTIFICATES[1])):
        log.do(command)
