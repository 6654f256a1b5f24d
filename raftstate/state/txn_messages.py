"""Error messages that were reworded after release 0.3.0 and that can appear in the result of a transaction.

The wording of a rejection may differ between servers; see `raftstate.state.refusal`. A failed transaction is not a
rejection, though: its errors are part of its result, and the total size of the stored results decides when
request IDs are evicted. All servers must produce the same text, so the old text is used below feature level 2.
"""

from typing import NamedTuple

from raftstate.model.level_rules import Rules
from raftstate.state.refusal import INVALID, Refused


class Message(NamedTuple):
    """The format strings of a message, now and in release 0.3.0."""

    text: str
    legacy_text: str


TOO_MANY_TAGS = Message(
    "service {id!r} has {count} tags; the maximum is {limit}",
    "service {id!r} has {count} tags; the most is {limit}",
)
TOO_MUCH_METADATA = Message(
    "{what} metadata has {count} pairs; the maximum is {limit}",
    "{what} metadata has {count} pairs; the most is {limit}",
)
CONTROL_CHARACTER = Message(
    "{what} contains a control character: {value!r}",
    "{what} holds a control character: {value!r}",
)
RESERVED_CHARACTER = Message(
    "{what} {value!r} must not be '*' or contain ':' or '/', which have a special meaning in intentions",
    "{what} {value!r} must not be '*' or hold ':' or '/', which have a meaning in intentions",
)


class InvalidField(Refused):
    """A rejection with one of this module's messages."""

    def __init__(self, message: Message, **values: object) -> None:
        super().__init__(INVALID, message.text.format(**values))
        self.legacy_text = message.legacy_text.format(**values)


def reported_text(error: Refused, rules: Rules) -> str:
    """Return the text that a transaction reports for a rejected operation."""
    use_legacy = not rules.rewords_transaction_errors
    return error.legacy_text if use_legacy and isinstance(error, InvalidField) else error.refusal.message
