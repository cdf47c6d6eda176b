"""Refusing a peer's connection with GOODBYE, and the promotion grant that a GOODBYE can carry.

Nothing here waits for this node's disks. The rules are in `docs/internals/fitness.md`.
"""

from __future__ import annotations

from typing import Any, Final

from repl.core.fitness.state import FitnessState
from repl.core.membership import identity
from repl.core.model.fitness import DISK_FULL, DISK_STUCK
from repl.core.model.outbox import SendJob
from repl.core.model.states import Ending
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields, Type, encode_body

LEFT_BEHIND: Final = "LEFT_BEHIND"
STATE_UNWRITABLE: Final = "STATE_UNWRITABLE"
_REASON_CHARACTERS_MAX: Final = 400


def is_aloof(state: FitnessState, peer: Peer) -> bool:
    """Whether this node's disks would only hold the peer up on this connection.

    Without the connection, the peer can take over.
    """
    volume = peer.volume
    if state.withdrawal is not None:
        return True
    if not state.disk_trouble or not peer.is_member or volume.record.inconsistent:
        return False
    has_primary = volume.is_primary or peer.status.role == "primary"
    return not (peer.is_established and has_primary)


def dismiss(state: FitnessState, peer: Peer, *, may_grant: bool = True) -> None:
    """Tell the peer why this node wants no connection, and close it if the core knows of one."""
    volume = peer.volume
    body = (
        _why(state, peer)
        | (_grant(state, volume) if may_grant and not peer.is_extra else {})
        | {"alone": volume.record.alone}
    )
    reason = f"this node refuses it: {body['sentence']}"
    if peer.connected:
        peer.drop(reason)
    else:
        volume.outbox.drop.append((peer.name, reason, Ending.CHOSEN))
    goodbye = SendJob(Type.GOODBYE, 0, 0, 0, 0, 0, encode_body(body))
    volume.outbox.send.setdefault(peer.name, []).append(goodbye)


def _why(state: FitnessState, peer: Peer) -> dict[str, Any]:
    volume = peer.volume
    if volume.failed:
        return _said("DISK_FAILED", peer.reason("goodbye-failed", error=volume.failed).why)
    if volume.full:
        return _said(DISK_FULL, peer.reason("goodbye-full", error=volume.full).why)
    if state.is_shunned(peer):
        return _said(LEFT_BEHIND, peer.reason("goodbye-slow").why)
    if error := state.why_unstored(peer):
        return _said(STATE_UNWRITABLE, peer.reason("goodbye-unstored", error=error).why)
    # Release 0.2.0 knows no other code under which a living node gives up the volume.
    why = state.disk_trouble or peer.reason("goodbye-withdrawn").why
    return _said("DISK_FAILED", why) | {"ailment": DISK_STUCK}


def _said(code: str, sentence: str) -> dict[str, Any]:
    return {"code": code, "sentence": sentence[:_REASON_CHARACTERS_MAX]}


def _grant(state: FitnessState, volume: VolumeState) -> dict[str, Any]:
    withdrawal, record = state.withdrawal, volume.record
    if withdrawal is None or volume.is_changing_role or volume.is_changing_generation:
        return {}
    if record.generation.id != withdrawal.generation_id:
        return {}  # an operator has forced a promotion since
    assert not volume.is_primary and record.released, "withdrawal rule: it may serve"
    return {"grants": withdrawal.generation_id, "by": withdrawal.by}


def take_grant(peer: Peer, fields: Fields) -> bool:
    """Take the promotion grant of a GOODBYE, and return whether it had a valid one."""
    volume, record = peer.volume, peer.volume.record
    if not fields.has("grants") or record.fresh or record.released or volume.is_primary:
        return False
    if volume.is_changing_role or volume.is_changing_generation:
        return False
    if record.is_follower or peer.is_extra:
        return False
    if fields.number("grants") != record.generation.id or not peer.is_member:
        return False
    if not record.holds_release:
        volume.change_record(record.take_grant())
    return True


def on_hello(state: FitnessState, peer: Peer) -> None:
    """Note what the HELLO on a connection that is about to be dismissed says of the peer."""
    volume, theirs = peer.volume, peer.their_hello
    withdrawal, record = state.withdrawal, volume.record
    assert theirs is not None
    if withdrawal is not None and theirs.is_primary and identity.has_newer_generation(peer):
        withdrawal.successor = peer.name
        is_steady = not (volume.is_changing_role or volume.is_changing_generation)
        if is_steady and not (record.alone or record.outdated or record.inconsistent):
            volume.change_record(record.mark_outdated())  # so `--peer-dead` cannot promote it
