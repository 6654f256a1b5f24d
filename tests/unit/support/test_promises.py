"""Timing checks can fail: immediately on an idle machine, and within a bounded allowance on a busy one."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support import promises
from tests.support.promises import STRETCH_MAX, Since, eventually, promptly, wait_until, waited_s


def told(seconds: float) -> str:
    return f"some avg10=0.00 avg60=0.00 avg300=0.00 total={int(seconds * 1e6)}\nfull avg10=0.00 total=0\n"


@pytest.fixture
def pressure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """What the kernel tells, written by the test."""
    path = tmp_path / "cpu"
    path.write_text(told(100))
    monkeypatch.setattr(promises, "PRESSURE", path)
    return path


def test_an_idle_machine_gets_no_allowance(pressure: Path) -> None:
    since = Since()
    assert since.took(1.0, at=since.at + 0.9) == pytest.approx(0.9)
    with pytest.raises(AssertionError, match=r"the end took 1\.100 s, promised are 1\.0 s"):
        since.took(1.0, "the end", at=since.at + 1.1)


def test_cpu_wait_time_is_allowed_up_to_a_limit(pressure: Path) -> None:
    since = Since()
    pressure.write_text(told(100.5))
    since.took(1.0, at=since.at + 1.4)
    with pytest.raises(AssertionError):
        since.took(1.0, at=since.at + 1.6)
    pressure.write_text(told(200))
    since.took(1.0, at=since.at + STRETCH_MAX - 0.1)
    with pytest.raises(AssertionError):
        since.took(1.0, at=since.at + STRETCH_MAX + 0.1)


def test_there_is_no_allowance_without_kernel_pressure_data(pressure: Path) -> None:
    pressure.unlink()
    assert waited_s() == 0.0
    since = Since()
    with pytest.raises(AssertionError):
        since.took(0.0, at=since.at + 0.1)


async def test_a_block_that_ends_late_or_never_fails_the_check(pressure: Path) -> None:
    async def fails_late() -> None:
        await asyncio.sleep(0.03)
        raise ConnectionError

    with pytest.raises(AssertionError, match="the end took"):
        async with promptly(0.01, "the end"):
            await asyncio.Event().wait()
    with pytest.raises(AssertionError):
        async with promptly(0.01):
            await asyncio.sleep(0.03)
    with pytest.raises(AssertionError):
        async with promptly(0.01):
            await fails_late()
    with pytest.raises(ConnectionError):
        async with promptly():
            await fails_late()


def in_a_loop(*arguments, **options):
    return asyncio.run(eventually(*arguments, **options))


@pytest.mark.parametrize("wait", [wait_until, in_a_loop])
def test_a_wait_returns_the_awaited_result_or_shows_the_last(wait):
    assert wait(Mock(side_effect=[0, [], 7])) == 7
    assert wait(Mock(side_effect=[7, OSError, 0]), equals=0, ignoring=(OSError,)) == 0
    with pytest.raises(AssertionError, match="for the port to be 2; last result: 1"):
        wait(lambda: 1, 0.01, equals=2, what="the port")
    with pytest.raises(TimeoutError, match="its own"):
        wait(Mock(side_effect=TimeoutError("its own")))


async def test_a_wait_awaits_its_condition_but_not_for_ever():
    assert await eventually(AsyncMock(side_effect=[False, "done"])) == "done"
    with pytest.raises(AssertionError, match="waited"):
        await eventually(asyncio.Event().wait, 0.01)
