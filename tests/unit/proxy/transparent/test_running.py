"""Which instance ``lictor exec`` enters."""

import pytest

from cli.errors import UserFacingError
from proxy.transparent.running import RunningApp, select

APPS = [
    RunningApp(service, service_id, pid + 1, pid, uid, uid, ())
    for service, service_id, pid, uid in (
        ("db", "db-1", 10, 1000),
        ("db", "db-2", 20, 1000),
        ("db", "db-1", 30, 1001),
        ("web", "web", 40, 1000),
        ("web", "web-2", 50, 1000),
        ("shop", "front", 60, 1000),
        ("front", "front-1", 70, 1000),
    )
]


@pytest.mark.parametrize(
    ("name", "uid", "pid", "expected"),
    [("db-1", 1000, 0, 10), ("DB", 1001, 0, 30), ("db-2", 0, 0, 20), ("db-1", 0, 30, 30), ("web", 1000, 40, 40)],
)
def test_an_instance_is_selected_by_id_name_user_or_pid(name: str, uid: int, pid: int, expected: int) -> None:
    assert select(APPS, name, uid, pid).sidecar_pid == expected


@pytest.mark.parametrize(
    ("name", "uid", "message"),
    [
        ("db", 1000, r"several instances.*'db-1' of 'db' \(user 1000, -pid 10\), 'db-2' .*-pid 20\)$"),
        ("web", 1000, "several instances.*-pid 40.*-pid 50"),
        ("front", 1000, "several instances.*'front' of 'shop'.*-pid 60.*'front-1' of 'front'.*-pid 70"),
        ("db-1", 0, "several instances.*user 1000.*user 1001"),
        ("web", 1001, "belongs to user 1000"),
        ("cache", 1001, "no instance of 'cache'.*these do: 'db-1'. For"),
    ],
)
def test_anything_else_is_an_error(name: str, uid: int, message: str) -> None:
    with pytest.raises(UserFacingError, match=message):
        select(APPS, name, uid)
