"""Frees a large state that has been replaced.

Freeing a million rows at once, in any thread, holds the GIL and so blocks the event loop for much of a second.
"""

from raftstate.state.store import Store

SLICE_ROWS = 2_000


def free_store(store: Store) -> None:
    """Free a replaced state in slices. Call it in a thread; readers that still use the state are unaffected."""
    tables = store.tables()
    rows = [list(table.rows.values()) for table in tables]
    del store, tables  # frees the tables, unless a backup is still reading them; `rows` keeps the rows alive
    for table_rows in rows:
        while table_rows:
            del table_rows[-SLICE_ROWS:]
