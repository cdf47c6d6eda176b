"""Storing the damage that the check at a start has found, before the core can use the replica.

The samples keep the evidence until the core drops them, which it does for listed blocks. So after a
crash at any step here, the next start finds the same damage and repeats the steps.
"""

from __future__ import annotations

from repl.core.model.coverage import EXTENT_BYTES, EXTENT_SHIFT, Cover, Coverage
from repl.core.model.damage import Seen
from repl.core.model.differences import BLOCK_BYTES, Span
from repl.core.model.outbox import Commit, MapName, MapPage
from repl.core.model.verify_jobs import DigestEntry, DigestOffer, StoreDigests
from repl.core.model.verify_results import NODES_MAX, PAIR
from repl.disk.replica import digests
from repl.disk.replica.metadata.commit import OPENING_COMMIT
from repl.disk.replica.open import ReplicaFiles
from repl.disk.replica.results_file import ResultsFile


def list_damage(files: ReplicaFiles, name: str, now_s: int) -> None:
    """Give the damaged blocks their right digests, and list them. Blocks. Raises OSError."""
    if not files.damaged:
        return
    node_id, size_bytes = files.record.node_id, files.record.size_bytes
    spans = [(at, min(BLOCK_BYTES, size_bytes - at)) for at in sorted(files.damaged)]
    _store_digests(files, name, spans)
    file = ResultsFile(files.state_dir, node_id)
    results, _problem = file.load()
    replica_count = NODES_MAX if files.record.peer_name else PAIR
    for span in spans:
        seen = Seen(span[0], sum(span), (node_id,), damaged={node_id: [span]})
        results = results.note(seen, now_s, replica_count)
    file.store(results)


def _store_digests(files: ReplicaFiles, name: str, spans: list[Span]) -> None:
    """Store a batch as `Digests` does. The core's first commit stores that its blocks are covered.

    That commit also drops the samples, after its pages are durable.
    """
    record, maps = files.metadata.record, files.maps
    file = digests.in_state_dir(files.state_dir, name)
    if not (record.digests_id and file.open(record.digests_id, record.digests_serial)):
        return
    coverage = Coverage(maps.uncovered, maps.tabled, record.digests_id)
    extents: dict[int, Cover] = {}
    entries = []
    for span in spans:
        offset, start = span[0], span[0] - span[0] % EXTENT_BYTES
        is_stale = not record.clean and maps.intents.any_in(*span)
        if is_stale or not file.expected(coverage.cover(*span)).valid:
            entries.append(DigestEntry(DigestOffer(*span, b"", files.damaged[offset]), [span]))
            length = min(EXTENT_BYTES, record.size_bytes - start)
            extents[offset >> EXTENT_SHIFT] = coverage.cover(start, length)
    if not entries:
        return
    serial = record.digests_serial + 1
    file.store(StoreDigests(0, record.digests_id, serial, extents, entries))
    for extent in extents:
        coverage.on_tabled(extent)
    pages = [
        MapPage(MapName.TABLED, "", n, maps.tabled.page(n)) for n in maps.tabled.take_changed()
    ]
    commit = Commit(OPENING_COMMIT, record.with_digests(record.digests_id, serial), pages)
    files.metadata.carry_out(files.metadata.prepare(commit))
    files.record = files.record.with_digests(record.digests_id, serial)
