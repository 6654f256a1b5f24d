"""The history: what each write changed, so that it can be shown and undone. See ``docs/design/history.md``.

Each server derives *records* from the Raft log (`capture`), and its `recorder` stores them in an encrypted `archive`.
The archive is divided into `streams`, which share its size. A server copies what it has missed from the others
(`backfill`). `listing` and `undo` read the records, as far as `selection` lets a token. `service` has the RPCs.

A plan finds its write (`writes`), follows each object through the later records (`survey`), and compares it with the
current state (`reversal`).
"""
