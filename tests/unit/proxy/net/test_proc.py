"""A process's name is any 15 bytes."""

import os
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from cli.api.local_nodes import process_stat
from cli.commands.migrate.units.discovery import _user_of
from node.processes.sidecar.reload import _handles_reload


@pytest.fixture(params=["gestion-des-clés".encode(), b"a) T (b\nc", b"\rGroups: x"], ids=["cut", "stat", "status"])
def odd_name(request: pytest.FixtureRequest) -> Iterator[None]:
    name = Path("/proc/self/comm")
    before = name.read_bytes().removesuffix(b"\n")
    name.write_bytes(request.param)
    yield
    name.write_bytes(before)


@pytest.mark.usefixtures("odd_name")
def test_the_state_of_a_process_does_not_depend_on_its_name() -> None:
    state, started = process_stat(os.getpid())
    assert state in "RS"
    assert started >= process_stat(os.getppid())[1]


@pytest.mark.usefixtures("odd_name")
def test_the_signals_of_a_process_do_not_depend_on_its_name() -> None:
    assert isinstance(_handles_reload(os.getpid()), bool)


@pytest.mark.usefixtures("odd_name")
def test_the_groups_of_a_process_do_not_depend_on_its_name() -> None:
    assert set(_user_of(psutil.Process()).groups) == set(os.getgroups())
