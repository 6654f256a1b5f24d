"""Configuration entries: their schemas, their validation, and their compilation into discovery chains. Pure."""

from raftstate.entries.affected import combined_problem
from raftstate.entries.checks import INTENTIONS, check_entry, check_intentions, check_new_entry
from raftstate.entries.compiler import Lookup, compile_plan
from raftstate.entries.exposed import exposed_by
from raftstate.entries.kinds import KINDS, stored_kinds
from raftstate.entries.schema import BadEntry

__all__ = [
    "INTENTIONS",
    "KINDS",
    "BadEntry",
    "Lookup",
    "check_entry",
    "check_intentions",
    "check_new_entry",
    "combined_problem",
    "compile_plan",
    "exposed_by",
    "stored_kinds",
]
