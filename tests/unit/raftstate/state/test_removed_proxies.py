"""The proxies that may still have calls are known after a snapshot, and after the restore of a backup."""

from raftstate.state import commands as c
from raftstate.state.machine import StateMachine
from raftstate.state.names import NAME_MAX
from raftstate.state.recent import REMOVED_PROXIES_MAX, RemovedProxy
from raftstate.state.removed_proxies import draining_proxies
from raftstate.transport.link import FRAME_BYTES_MAX
from tests.support.state.log import Log


def remove_after(log, seconds, proxy_id):
    log.pass_time(seconds)
    log.sidecar("n", proxy_id, "db")
    log.do(c.DeregisterService("n", proxy_id))


def draining(store, later_s=0):
    return [proxy.id for proxy in draining_proxies(store, store.clock_us + later_s * 1e6)]


def test_a_snapshot_has_them_in_order_until_their_drain_time_ends():
    log = Log()
    log.node("n")
    for proxy_id in ("ended", "earlier", "later"):
        remove_after(log, 200, proxy_id)
    chunks = log.backup()
    assert b"ended" not in chunks[0]

    machine = StateMachine()
    machine.restore(chunks)
    assert draining(machine.store) == ["later", "earlier"]
    assert draining(machine.store, later_s=200) == ["later"]


def test_a_restore_keeps_those_that_left_after_the_backup():
    log = Log()
    log.node("n")
    remove_after(log, 0, "before")
    backup = log.backup()
    remove_after(log, 200, "after")
    log.restore(backup)
    log.do(c.KVSet("k"))
    assert draining(log.machine.store) == ["after", "before"]
    assert draining(log.machine.store, later_s=200) == ["after"]


def test_a_header_with_the_longest_names_fits_in_a_frame_and_has_the_latest():
    log = Log()
    name = "\N{PACKAGE}" * NAME_MAX
    for number in range(REMOVED_PROXIES_MAX):
        log.machine.store.recent.record_removal(RemovedProxy("n", str(number), name, "", name, 1, 0, False))
    chunks = log.backup()
    assert len(chunks[0]) < FRAME_BYTES_MAX

    log.machine.restore(chunks)
    assert draining(log.machine.store)[0] == str(REMOVED_PROXIES_MAX - 1)


def test_a_clock_that_steps_back_does_not_extend_their_drain_time():
    log = Log()
    log.node("n")
    remove_after(log, 36_000, "proxy")
    log.pass_time(-36_000)
    log.do(c.KVSet("k"))
    assert draining(log.machine.store, later_s=200) == ["proxy"]
    assert draining(log.machine.store, later_s=400) == []
