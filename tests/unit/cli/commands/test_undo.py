"""``lictor undo``, its hints and its endpoints, against a real history in this process."""

import asyncio
import io
import json

import pytest

from cli.commands.history import undo as undo_command
from cli.main import main
from node.api.http.endpoints.history import undo as undo_endpoint
from node.backend.protocol import history_rpcs as h
from raftstate.state import commands as c
from tests.support.state.history import serving_history

PRIVATE_KEY = b"-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n"


class Site:
    """An agent whose backend keeps a history."""

    def __init__(self, node, history, capsys):
        self.node = node
        self.history = history
        self._capsys = capsys

    async def write(self, **values):
        """Set keys in one write, and return its ID."""
        changes = tuple(c.BatchChange(c.KVSet(key, value)) for key, value in values.items())
        (await self.node.backend.apply(c.Batch(changes))).unwrap()
        return (await self.history.listing(kinds=(h.KEY,))).entries[0].id

    @property
    def keys(self):
        return {key: row.value for key, row in self.history.store.kv.rows.items() if not key.startswith("_")}

    async def lictor(self, line):
        status = await asyncio.to_thread(main, [*line.split(), "-http-addr", self.node.url])
        return status, *self._capsys.readouterr()

    async def request(self, method, path):
        async with self.node.http.request(method, f"{self.node.url}/v1/history{path}") as response:
            return response.status, await response.text()


@pytest.fixture
async def site(tmp_path, capsys):
    async with serving_history(tmp_path) as (node, history):
        yield Site(node, history, capsys)


async def test_an_undo_changes_nothing_in_a_dry_run_and_nothing_twice(site):
    await site.write(a=b"1")
    write = await site.write(a=b"2", b=b"2", c=b"2")
    status, out, err = await site.lictor(f"undo -dry-run {write}")
    assert (status, out.splitlines()[-1], err) == (0, "0 to create, 1 to update, 2 to delete.", "")
    assert "more" not in out
    assert site.keys == {"a": b"2", "b": b"2", "c": b"2"}

    status, out, err = await site.lictor(f"undo {write}")
    assert (status, out.splitlines()[-1], site.keys) == (0, "Undone.", {"a": b"1"})
    assert err.startswith("To undo it: lictor undo ")
    nothing = "Nothing to do: its objects are already as they were before.\n"
    assert await site.lictor(f"undo {write}") == (0, nothing, "")


async def test_a_conflict_prevents_all_of_an_undo_unless_it_is_partial(site):
    write = await site.write(a=b"1", b=b"1")
    await site.write(a=b"2")
    status, out, err = await site.lictor(f"undo -json {write}")
    assert (status, json.loads(out)["Changed"]) == (1, False)
    assert f"write {write} cannot be undone, so nothing was changed. To revert what can" in err
    status, text = await site.request("PUT", f"/undo/{write}")
    assert status == 409
    assert f"cannot undo write {write.partition('-')[0]} for key/a: " in text
    assert site.keys == {"a": b"2", "b": b"1"}

    status, out, _ = await site.lictor(f"undo -partial {write}")
    assert (status, out.splitlines()[-1], site.keys) == (0, "Undone, except for 1 skipped.", {"a": b"2"})
    assert "cannot revert key/a" in out


async def test_only_the_selected_objects_return_to_a_point(site):
    point = await site.write(a=b"1", b=b"1")
    await site.write(a=b"2", b=b"2")
    status, out, err = await site.lictor(f"undo -dry-run -partial -prefix key/a -to {point}")
    assert (status, out.splitlines()[0]) == (0, f"Returning to just after write {point}:")
    assert err.startswith(f"To return to this point: lictor undo -prefix key/a -to {point} -partial ")

    status, out, _ = await site.lictor(f"undo -json -to {point} key/b")
    result = json.loads(out)
    assert (status, result["Changed"], result["Updated"], result["ObstacleCount"]) == (0, True, 1, 0)
    assert site.keys == {"a": b"2", "b": b"1"}


async def test_a_terminal_must_confirm_the_plan(site, monkeypatch):
    write = await site.write(a=b"1", b=b"1", c=b"1")
    monkeypatch.setattr(undo_command, "is_on_terminal", lambda: True)
    monkeypatch.setattr("sys.stdin", io.StringIO("\n Yes\n"))
    status, out, _ = await site.lictor(f"undo {write} key/a")
    assert (status, out.endswith("Carry out this plan? [y/N] "), len(site.keys)) == (1, True, 3)
    assert (await site.lictor(f"undo {write} key/a"))[0] == 0
    assert (await site.lictor(f"undo -yes {write.partition('-')[0]} key/b"))[0] == 0
    assert site.keys == {"c": b"1"}


async def test_a_long_plan_counts_what_it_does_not_show(site, monkeypatch):
    monkeypatch.setattr(undo_endpoint, "SHOWN_MAX", 1)
    write = await site.write(**dict.fromkeys("abcdefg", b"1"))
    await site.write(**dict.fromkeys("efg", b"2"))
    _, out, _ = await site.lictor(f"undo -dry-run {write}")
    counts = [line for line in out.splitlines() if line.startswith("and ")]
    assert counts == ["and 3 more", "and 2 more that cannot be reverted"]


async def test_a_deletion_names_what_no_undo_brings_back(site):
    await site.write(**{"one/key": PRIVATE_KEY, "one/text": b"1"})
    await site.write(**dict.fromkeys(("two/a", "two/b"), PRIVATE_KEY))
    reason = h.WITHHELD[h.PRIVATE_KEY]
    _, _, err = await site.lictor("kv delete -recurse one/")
    note, hint = err.splitlines()
    assert note == f"Note: lictor undo cannot bring back key/one/key: {reason}"
    assert hint.startswith("To undo it: lictor undo ")
    _, _, err = await site.lictor("kv delete -recurse two/")
    assert err == f"Note: lictor undo cannot bring back key/two/a and 1 more: {reason}\n"


async def test_the_command_needs_either_a_write_or_objects_with_a_time(site):
    for line in ("undo", "undo key/a", "undo -to 10m", "undo -to 10m 812", "undo -to 812 key/a"):
        assert (await site.lictor(line))[0] == 2, line


async def test_the_endpoints_reject_what_they_cannot_mean(site):
    errors = {
        "?before=x": "before must be an index",
        f"?before={'9' * 19}": "before must be an index",
        f"?search={'x' * 501}": "search must not be longer",
        "/undo/x": "the write must be an ID",
        "/undo/1?prefix=": "a prefix that is not empty",
        "/undo/1?prefix=key/&object=key/a": "either objects or a prefix",
        "/undo/1?object=node/a": "a node cannot be restored by itself",
        "/restore?object=key/a": "specify object or prefix, and to",
        "/restore?to=812-5f3a9c1e": "specify object or prefix, and to",
        "/restore?object=key/a&to=812": "the whole ID of a write",
    }
    for path, error in errors.items():
        status, text = await site.request("GET", path)
        assert (status, error in text) == (400, True), (path, text)
    assert (await site.request("GET", f"?before={'9' * 18}&search={'x' * 500}"))[0] == 200


async def test_an_undo_says_that_the_token_may_not_read_every_object(site, monkeypatch):
    monkeypatch.setattr(undo_endpoint, "is_restricted", lambda request: True)
    status, _, err = await site.lictor(f"undo {await site.write(a=b'1')}")
    assert (status, "only the objects that the token may read" in err) == (0, True)
