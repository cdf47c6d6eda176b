"""Adoption: declare a replica to be the volume's data, or discard it.

Only a fresh replica (one without a generation) can be adopted, and only if no peer is known to hold
the data. Otherwise two replicas would each claim to be authoritative.

With `--discard`, the caller resets the replica to a fresh one. The core cannot do that, but it
decides whether that is safe.
"""

from __future__ import annotations

from collections.abc import Iterable

from repl.core.membership import identity, replacement
from repl.core.membership.generations import Generations
from repl.core.membership.promotion import last_resort
from repl.core.membership.splitbrain import SplitBrain
from repl.core.model.states import Phase
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.state.volume_state import Peer, VolumeState
from repl.messages.wording.reasons import reason, several


def adopt(
    volume: VolumeState, generations: Generations, number: int, *, is_untouched: bool
) -> None:
    """Create the first generation with this node as its only member, or refuse the command.

    is_untouched: no other program has written to the backing since `repld` created it.
    """
    if (refusal := _refusal(volume)) is not None:
        volume.answer(number, refusal)
        return
    for peer in volume.peers.values():
        peer.drop("this replica was adopted as the data source")
    keeps_digests = is_untouched and bool(volume.record.seed_id)
    if volume.coverage.is_on and not keeps_digests:
        # A new backing has digests, but an operator may have copied an image into it.
        volume.coverage.release_condemned(0, volume.size_bytes)
        volume.coverage.on_change(0, volume.size_bytes)
    generations.adopt(lambda: volume.answer(number, granted(reason("adopted"))))


def _refusal(volume: VolumeState) -> Verdict | None:
    if not volume.record.fresh:
        return refused("ADOPT_NOT_NEEDED", volume.reason("has-history"))
    for peer in volume.peers.values():
        if peer.absence.refusal_code == replacement.REFUSAL_CODE:
            return refused("ADOPT_NOT_NEEDED", several(*identity.refusal(peer)))
        if peer.shows_data:
            return refused("ADOPT_NOT_NEEDED", peer.reason("peer-holds-data"))
    if volume.record.inconsistent:
        cause = volume.reason("partly-copied", resort=last_resort(volume))
        return refused("ADOPT_NOT_NEEDED", cause)
    return refused("VOLUME_BUSY", reason("changing")) if volume.is_changing_generation else None


def judge_discard(volume: VolumeState, splits: Iterable[SplitBrain]) -> Verdict:
    """Decide whether the local replica may be discarded. `splits` are the open split-brains."""
    if volume.is_primary:
        return refused("ADOPT_PRIMARY", volume.reason("in-use"))
    if _may_be_last_replica(volume, splits):
        return refused("ADOPT_LAST_COPY", volume.reason("last-replica"))
    return granted()


def handover_peer(volume: VolumeState) -> str:
    """Return the peer to hand over to before the local replica is discarded, or "" if none.

    An in-sync peer may still need this replica. Writes that the peer acknowledged may be only in
    its cache, or already lost in a power failure. The caller must therefore run a full comparison
    from that peer first. It invalidates this replica only once the peer has everything durably.
    """
    if volume.failed or volume.record.fresh or volume.record.inconsistent:
        return ""
    in_sync = (Phase.ESTABLISHED, Phase.TARGET)
    return next((peer.name for peer in volume.peers.values() if peer.phase in in_sync), "")


def _may_be_last_replica(volume: VolumeState, splits: Iterable[SplitBrain]) -> bool:
    """Return whether the local replica may be the only one that has every write.

    That can be true of an outdated replica too. It may have agreed to be left behind, after which
    the peer that took over lost its unsynced writes.
    """
    record = volume.record
    if record.fresh or record.inconsistent or volume.failed:
        return False
    # Never discard the replica chosen to survive a split-brain: the peer may already be rolling
    # back its own.
    if any(split.kept for split in splits):
        return True
    return not any(_may_stand_in(peer) for peer in volume.peers.values())


def _may_stand_in(peer: Peer) -> bool:
    """Return whether the peer's replica can replace the local one.

    It can if it is complete. After a split-brain or a refused handshake it may differ from the
    local one, and discarding the local replica is then the operator's choice between the two.
    """
    if peer.phase is Phase.REFUSED:
        # The handshake may have been refused precisely because the peer's replica is inconsistent
        # or its disk failed.
        theirs = peer.their_hello
        return theirs is not None and not (theirs.fresh or theirs.inconsistent)
    return peer.phase in (Phase.ESTABLISHED, Phase.TARGET, Phase.SPLIT_BRAIN)
