"""A finding is a reason why changed entries may break some calls, whatever the intentions say. Pure."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from node.observability.traffic.decisions import Entries
from node.observability.traffic.entry_fields import Difference, Fields, differences, set_fields
from raftstate.entries.key_material import without_secrets
from raftstate.entries.references import EntryKey
from raftstate.model.proxy.plan import Match, Plan, Target
from raftstate.model.values.clusters import describe_service
from raftstate.model.values.predictions import acceptance_id


class Calls(NamedTuple):
    """The calls that a change can reach. An empty name stands for all."""

    destination: str = ""
    source: str = ""
    """A service of this cluster, or of another datacenter."""
    excluded: frozenset[str] = frozenset()
    """The keys of the destinations that are left out."""
    matches: tuple[Match, ...] = ()
    """What the requests satisfy, as they are recorded."""
    unless: tuple[Match, ...] = ()
    """What they do not satisfy."""
    only_peers: bool = False
    only_external: bool = False
    """Only those to services without a sidecar."""
    is_unrecorded: bool = False
    """Whether the servers never see such calls, so that there may always be some."""


class Finding(NamedTuple):
    """One doubt about some calls."""

    calls: Calls
    entries: tuple[EntryKey, ...]
    """The changed entries that cause it."""
    text: str = ""
    target: Target | None = None
    """If set, there is no doubt if this target has a healthy instance."""


class ChangedEntries:
    """The entries before and after a change."""

    def __init__(self, before: Entries, after: Entries) -> None:
        self.before = before
        self.after = after
        keys = () if before is after else {*before, *after}
        self.keys = {key for key in keys if _visible(before, key) != _visible(after, key)}
        self._fields: dict[tuple[int, EntryKey], Fields] = {}
        self._digests: dict[EntryKey, str] = {}

    def fields(self, entries: Entries, key: EntryKey) -> Fields:
        """Return the `set_fields` of an entry in `before` or `after`. The caller must not change them."""
        if (id(entries), key) not in self._fields:
            self._fields[id(entries), key] = set_fields(*key, entries.get(key))
        return self._fields[id(entries), key]

    def both(self, key: EntryKey) -> tuple[Fields, Fields]:
        """Return an entry's old and new fields."""
        return self.fields(self.before, key), self.fields(self.after, key)

    def differences(self, key: EntryKey) -> list[Difference]:
        """Compare a whole entry."""
        return differences(key[0], *self.both(key))

    def among(self, keys: Iterable[EntryKey]) -> tuple[EntryKey, ...]:
        """Return those of some entries that change."""
        return tuple(sorted(self.keys.intersection(keys)))

    def digests(self, keys: Sequence[EntryKey]) -> list[str]:
        """Return a digest of each entry's change, for the IDs of the rows that it causes."""
        for key in keys:
            if key not in self._digests:
                self._digests[key] = acceptance_id(*key, self.both(key))
        return [self._digests[key] for key in keys]


def _visible(entries: Entries, key: EntryKey) -> Fields | None:
    entry = entries.get(key)
    return None if entry is None else without_secrets(key[0], entry)


def findings_of(calls: Iterable[Calls], entries: tuple[EntryKey, ...], texts: Iterable[str]) -> Iterator[Finding]:
    """Yield a finding for each text and each set of calls."""
    distinct = list(dict.fromkeys(texts))
    for item in calls if distinct else ():
        yield from (Finding(item, entries, text) for text in distinct)


def calls_to(targets: Iterable[Target], like: Calls) -> list[Calls]:
    """Return the calls that arrive at some targets. Those to another cluster are not recorded here."""
    found = (
        Calls(describe_service(target.service, target.cluster), like.source, is_unrecorded=True)
        if target.cluster
        else like._replace(destination=target.service)
        for target in targets
    )
    return list(dict.fromkeys(found))


def used_targets(plan: Plan) -> list[Target]:
    """Return the targets of a plan, except those in other clusters that it only fails over to."""
    primary = {getattr(node, "target", "") for node in plan.nodes.values()}
    return [target for id, target in plan.targets.items() if id in primary or not target.cluster]
