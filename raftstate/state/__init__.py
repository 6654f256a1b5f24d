"""The pure state machine: tables, commands, queries and snapshots. No clock, no randomness, no I/O.

A *command* is written through the log and *applied* to the *store*; its changes are reported as *watch keys*. A
*query* reads the store, and returns its result with the watch keys that could change it. A *refusal* is the outcome
of a rejected command, which has no effect.
"""
