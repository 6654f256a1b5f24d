"""Which observed calls a token may see in a prediction, and what it is told about the others."""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from node.api.http.reads.call_evidence import gaps_of
from node.api.http.requests.context import Context
from node.backend.protocol.call_rpcs import CallEvidence, RememberedPair
from node.observability.traffic.decisions import OTHER_SERVICE
from node.observability.traffic.simulate import Effect, Gap
from raftstate.acl.rules import INTENTION
from raftstate.model.rows.intention import WILDCARD
from raftstate.model.values.clusters import split_qualified_name

HIDDEN = "the token cannot read all callers or intentions: use one that can read all services and their intentions"


class Viewer(NamedTuple):
    """What a token may learn. Of what it cannot read, that is only whether a change might block some call."""

    ctx: Context
    origin: Context
    """The request's own context, whose permissions also apply in another datacenter."""

    def _may_read(self, resource: str, name: str) -> bool:
        return self.ctx.may_read(resource, name) and self.origin.may_read(resource, name)

    def sees_caller(self, name: str) -> bool:
        """Whether it may see a caller, which may be named ``web@dc2``."""
        return self._may_read("service", name) and self._may_read("service", split_qualified_name(name)[0])

    def sees_service(self, name: str) -> bool:
        """Whether it may see a destination and its intentions."""
        return self._may_read("service", name) and self._may_read(INTENTION, name)

    def sees(self, pair: RememberedPair) -> bool:
        """Whether it may see a pair's calls."""
        if self.ctx.reader is None and self.origin.reader is None:
            return True
        return self.sees_caller(pair.source) and self.sees_service(pair.destination)

    def gaps(self, known: CallEvidence, since: float, now: float) -> Iterable[Gap]:
        """Yield the reasons why calls may be unknown to it."""
        hidden: dict[str, list[str]] = {}
        for pair in known.pairs:
            if pair.calls and pair.last_call >= since and not self.sees(pair):
                hidden.setdefault(pair.destination, []).append(pair.source)
        for name, service in sorted(known.services.items()):
            gaps = list(gaps_of(name, service, since, now))
            if not self.sees_service(name):
                yield from [Gap(name, HIDDEN, hides_rules=True)] if gaps or name in hidden else ()
                continue
            if name in hidden:
                # Which of them a change affects would tell their names. A caller in another datacenter may be hidden
                # although the service of that name is not.
                services = {split_qualified_name(source)[0] for source in hidden[name]}
                yield Gap(name, HIDDEN, hides=partial(self._may_be_hidden, services))
            yield from gaps

    def _may_be_hidden(self, hidden_services: set[str], source: str) -> bool:
        is_unnamed = source.startswith(OTHER_SERVICE)
        return is_unnamed or source in hidden_services or not self.sees_caller(source)

    def anonymized(self, doubts: Sequence[Effect]) -> list[Effect]:
        """Replace the rows for hidden services with a single one."""
        visible = [effect for effect in doubts if self.sees_service(effect.destination)]
        hidden = [effect for effect in doubts if not self.sees_service(effect.destination)]
        return [*visible, *(msgspec.structs.replace(effect, destination=WILDCARD, id="") for effect in hidden[:1])]
