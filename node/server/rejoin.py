"""Rejoining: a server whose raft data is damaged or lost comes back under its own name, and never votes twice.

It may have voted and acknowledged entries that it no longer remembers. Until the others have removed it from the
committed membership it therefore takes no part in raft: it grants no vote and acknowledges nothing. After that it
joins like a new server, as a non-voter until it has caught up (Raft thesis, chapter 4: one voter at a time, each step
committed before the next).

A marker next to the raft directory records the progress, so that the next start can resume after any crash:

    SET_ASIDE  the damaged directory must be renamed, which may or may not have happened yet
    LEAVE      there is no raft data; the others must remove this server before its raft starts
    JOIN       they have removed it; raft may start, and the server asks to be added
"""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from node.errors import NodeError
from raftstate.storage.disk import Disk, write_durably

SET_ASIDE, LEAVE, JOIN = "set-aside", "leave", "join"
STAGES = (SET_ASIDE, LEAVE, JOIN)


class MarkerDamaged(NodeError):
    """The marker is unreadable, so it is unknown whether this server may vote."""

    code = "rejoin-marker"

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(
            f"{path} is damaged ({reason}); this server cannot start, because it may have lost its record of votes: "
            "run `lictor operator raft recover` on this server again"
        )


class Marker(msgspec.Struct, frozen=True, rename="pascal"):
    """The progress of a rejoin.

    `moved_to` is the new name of the damaged directory, next to the Raft directory. It is empty if there was none.
    """

    stage: str
    moved_to: str = msgspec.field(default="", name="Aside")


class RejoinMarker:
    """The marker of one data directory. Call its methods while holding the directory's lock."""

    def __init__(self, disk: Disk, data_dir: Path) -> None:
        self._disk, self._data_dir = disk, str(data_dir)
        self.path = os.path.join(self._data_dir, "raft-rejoin")

    def read(self) -> Marker | None:
        """Return the marker, if there is one. Raises MarkerDamaged, OSError."""
        try:
            data = self._disk.read(self.path)
        except FileNotFoundError:
            return None
        try:
            marker = msgspec.json.decode(data, type=Marker)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise MarkerDamaged(self.path, str(error)) from None
        if marker.stage not in STAGES or os.path.basename(marker.moved_to) != marker.moved_to:
            raise MarkerDamaged(self.path, f"unknown stage {marker.stage!r}")
        return marker

    def write(self, marker: Marker) -> None:
        """Write the marker durably. Raises OSError."""
        write_durably(self._disk, self.path, msgspec.json.encode(marker) + b"\n")

    def begin(self) -> Path | None:
        """Move the Raft directory aside and schedule a rejoin; return its new name, if it existed.

        Safe to call again after a crash, and for a server that has rejoined before.
        """
        names = self._disk.listdir(self._data_dir)
        moved_to = ""
        if "raft" in names:
            number = 1
            while (moved_to := f"raft.damaged-{number}") in names:
                number += 1
        # Record the intent first: a missing directory without a marker would look like a server about to bootstrap.
        self.write(Marker(SET_ASIDE, moved_to))
        self.resume()
        return Path(self._data_dir, moved_to) if moved_to else None

    def resume(self) -> Marker | None:
        """Finish what a crash interrupted; return the marker for this start, if there is one: LEAVE or JOIN."""
        marker = self.read()
        if marker is not None:
            # A killed process may have left the marker only in the page cache: sync it before relying on it.
            self._disk.sync_dir(self._data_dir)
        if marker is None or marker.stage != SET_ASIDE:
            return marker
        names = self._disk.listdir(self._data_dir)
        if marker.moved_to and "raft" in names and marker.moved_to not in names:
            self._disk.rename(os.path.join(self._data_dir, "raft"), os.path.join(self._data_dir, marker.moved_to))
            self._disk.sync_dir(self._data_dir)
        marker = Marker(LEAVE, marker.moved_to)
        self.write(marker)
        return marker

    def mark_removed(self) -> None:
        """Record that this server's removal is committed, so Raft may start."""
        marker = self.read()
        self.write(Marker(JOIN, marker.moved_to if marker else ""))
