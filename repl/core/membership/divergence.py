"""A report for operators on how two replicas in split-brain differ.

While a connection is in split-brain, each node sends its list of clients (FORK) and its dirty
bitmap (MAP), and sends updates when they change. No decision depends on this data. The byte counts
are upper bounds, because a block that both nodes wrote may hold the same bytes.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from repl.core.handshake.decision import base_covers
from repl.core.model import lineage
from repl.core.model.bitmap import Bitmap
from repl.core.model.lineage import Generation, Lineage
from repl.core.replication.writes import ClientWrites
from repl.core.state.volume_state import Peer
from repl.core.wire import Fields, PeerError, Type

#: Interval between updates to the peer.
REPORT_INTERVAL_S = 2.0
#: Limits of a FORK frame: the number of client names, and the length of each.
CLIENTS_SENT = 32
CLIENT_NAME_MAX = 120
#: Most generations shown for each node: the first one after the fork, plus the newest ones.
GENERATIONS_SHOWN = 24


class Divergence:
    """The split-brain details sent to the peer and received from it on one connection."""

    def __init__(self, peer: Peer, writes: ClientWrites) -> None:
        self._peer = peer
        self._writes = writes
        self._volume = peer.volume
        self._sent_at_s = 0.0
        #: Hashes of the bitmap pages as last sent, by page number. `_sent` is the last FORK body.
        self._pages_sent: dict[int, int] = {}
        self._sent: dict[str, Any] | None = None
        mine = peer.volume.maps.remaining
        self._their_map = Bitmap(mine.size_bytes, mine.block_shift, mine.page_bytes)
        #: The peer's last FORK body, or None before the first. The peer sends its whole bitmap
        #: before the first FORK.
        self._received: dict[str, Any] | None = None

    # Exchange with the peer.

    def tick(self, kept: bool, agreed: bool) -> None:
        """Send an update if `REPORT_INTERVAL_S` has passed since the last one."""
        if self._volume.now - self._sent_at_s >= REPORT_INTERVAL_S:
            self.send_report(kept, agreed)

    def send_report(self, kept: bool, agreed: bool) -> None:
        """Send the changed pages of the dirty bitmap, then FORK if anything changed."""
        volume, peer = self._volume, self._peer
        self._sent_at_s = volume.now
        changed = volume.maps.dirty[peer.name]
        news = False
        for page_no in changed.set_pages():
            bits = changed.page(page_no)
            if self._pages_sent.get(page_no) != hash(bits):
                self._pages_sent[page_no] = hash(bits)
                peer.send(Type.MAP, offset=page_no, source=bits)
                news = True
        names = [name[:CLIENT_NAME_MAX] for name in self._writes.client_names[:CLIENTS_SENT]]
        body = {
            "clients": len(self._writes.client_names),
            "client_names": names,
            "kept": kept,
            "agreed": agreed,
        }
        if news or body != self._sent:
            self._sent = body
            peer.send_control(Type.FORK, body)

    def map_page(self, page_no: int, bits: bytes) -> None:
        """Merge a page of the peer's dirty bitmap. Raises `PeerError` if it does not fit."""
        known = self._their_map
        if page_no >= known.page_count or len(bits) != known.page_bytes:
            raise PeerError("MAP: the page does not fit the volume")
        known.load_page(page_no, bits)

    def on_fork(self, fields: Fields) -> None:
        """Store the peer's clients and its progress in resolving the split-brain."""
        self._received = {
            "clients": fields.number("clients"),
            "client_names": list(fields.texts("client_names", CLIENTS_SENT, CLIENT_NAME_MAX)),
            "kept": fields.flag("kept"),
            "agreed": fields.flag("agreed"),
        }
        self._volume.outbox.changed = True

    # The report for operators.

    def describe(self, kept: bool, agreed: bool) -> dict[str, Any]:
        """Return the fork point, each node's history since then, and how many bytes may differ."""
        volume, peer = self._volume, self._peer
        mine, theirs = peer.my_hello, peer.their_hello
        assert mine is not None and theirs is not None
        ancestor = lineage.common_ancestor(volume.record.lineage, theirs.lineage)
        assert ancestor is not None
        here = {
            "node": volume.node,
            "role": volume.role_text,
            "disk_state": volume.disk_state_text,
            "clients": len(self._writes.client_names),
            "client_names": list(self._writes.client_names[:CLIENTS_SENT]),
            "kept": kept,
            "agreed": agreed,
            "changed_bytes_at_most": None,
            **self._history_of(volume.record.lineage, ancestor),
        }
        status, heard = peer.status, self._received or {}
        there = {
            "node": peer.name,
            "role": status.role,
            "disk_state": status.disk_state,
            "clients": heard.get("clients"),
            "client_names": heard.get("client_names", []),
            "kept": heard.get("kept", False),
            "agreed": heard.get("agreed", False),
            "changed_bytes_at_most": None,
            **self._history_of(theirs.lineage, ancestor),
        }
        changed = volume.maps.dirty[peer.name]
        if base_covers(mine, theirs, ancestor.id):
            here["changed_bytes_at_most"] = changed.set_bytes
        if base_covers(theirs, mine, ancestor.id) and self._received is not None:
            there["changed_bytes_at_most"] = self._their_map.set_bytes
        known = None not in (here["changed_bytes_at_most"], there["changed_bytes_at_most"])
        differing = volume.size_bytes
        if known:
            union = changed.copy()
            union.merge(self._their_map)
            differing = union.set_bytes
        # Only the node that was primary has the generation's `answered` mark, so check both.
        twin = next(entry for entry in theirs.lineage if entry.id == ancestor.id)
        fork = replace(ancestor, answered=ancestor.answered or twin.answered)
        return {
            "fork": self._generation(fork),
            "sides": sorted((here, there), key=lambda side: str(side["node"])),
            "differing_bytes_at_most": differing,
            "differing_known_from_maps": known,
        }

    def _history_of(self, entries: Lineage, ancestor: Generation) -> dict[str, Any]:
        """Describe one node's generations since the fork, newest first, and count those omitted."""
        since = lineage.since(entries, ancestor.id)
        shown = since
        if len(since) > GENERATIONS_SHOWN:
            shown = (*since[: GENERATIONS_SHOWN - 1], since[-1])
        return {
            "generations": [self._generation(entry) for entry in shown],
            "generations_left_out": len(since) - len(shown),
        }

    def _generation(self, entry: Generation) -> dict[str, Any]:
        return {
            "counter": entry.counter,
            "id": f"{entry.id:016x}",
            "origin": entry.origin.value,
            "made_at_s": entry.made_at_s,
            "permit": entry.permit,
            "answered": entry.answered,
            "primary": self._name_of(entry.primary) if entry.primary else "",
            "members": [self._name_of(member) for member in entry.members],
        }

    def _name_of(self, node_id: int) -> str:
        mine, theirs = self._peer.my_hello, self._peer.their_hello
        assert mine is not None and theirs is not None
        names = {mine.node_id: self._volume.node, theirs.node_id: self._peer.name}
        return names.get(node_id, f"{node_id:016x}")
