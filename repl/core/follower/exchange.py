"""The exchange rule: on a request, the primary makes its follower the secondary.

The former secondary then rejoins as the follower. See `docs/internals/three-replicas.md`.
"""

from __future__ import annotations

from collections.abc import Callable

from repl.core.failover.provisional import Provisional
from repl.core.membership.generations import Generations
from repl.core.model.procedure import Awaited, Procedure, Steps
from repl.core.model.verdict import Verdict, granted, refused
from repl.core.replication.writes import ClientWrites
from repl.core.state.durability import Waiter
from repl.core.state.feature import Feature, PollTime
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Type


class Exchanges(Feature):
    """The exchange in progress, if any. `is_busy` tells of work that counts on one secondary."""

    poll_time = PollTime.BEFORE_PEERS

    def __init__(
        self,
        volume: VolumeState,
        writes: ClientWrites,
        generations: Generations,
        provisional: Provisional,
        is_busy: Callable[[], bool],
    ) -> None:
        self._volume = volume
        self._writes = writes
        self._generations = generations
        self._provisional = provisional
        self._is_busy = is_busy
        self._procedure = Procedure()
        self._retired: Awaited[None] | None = None
        self._until_s = 0.0

    @property
    def _secondary(self) -> Peer:
        return next(iter(self._volume.peers.values()))

    @property
    def needs_poll(self) -> bool:
        return self._procedure.is_running

    @property
    def prevents_dozing(self) -> bool:
        return self.needs_poll

    def poll(self) -> None:
        self._procedure.advance()

    def start(self, number: int) -> None:
        """Begin an exchange. The result is a verdict under the command's `number`."""
        volume = self._volume
        refusal = self._refusal()
        if self._procedure.is_running:
            refusal = refused("VOLUME_BUSY", volume.reason("changing"))
        if refusal is not None:
            volume.answer(number, refusal)
            return
        self._procedure.start(self._steps(number))
        volume.hooks.ask_for_polls()

    def _refusal(self) -> Verdict | None:
        volume = self._volume
        if not volume.is_primary:
            return refused("NOT_PRIMARY", volume.reason("exchange-needs-primary"))
        if not self._are_all_in_sync:
            return refused("VOLUME_BUSY", volume.reason("exchange-needs-three"))
        if volume.is_changing_generation:
            return refused("VOLUME_BUSY", volume.reason("changing"))
        return None

    @property
    def _are_all_in_sync(self) -> bool:
        return self._generations.may_swap_follower_in and self._secondary.is_in_sync

    def _steps(self, number: int) -> Steps:
        volume, follower = self._volume, self._volume.third
        assert follower is not None
        if self._provisional.is_possible:
            yield from self._swap_provisionally(self._secondary, follower)
        else:
            yield from self._swap_after_release(self._secondary, follower)
        if follower.is_member and follower.is_in_sync and not volume.is_provisional:
            volume.answer(number, granted(follower.reason("exchanged")))
        else:
            cause = volume.reason("changing" if self._are_all_in_sync else "exchange-needs-three")
            volume.answer(number, refused("VOLUME_BUSY", cause))

    # With etcd: at each moment, one of the two other nodes can take over.

    def _swap_provisionally(self, secondary: Peer, follower: Peer) -> Steps:
        volume = self._volume
        # This takes the long part of the syncs out of the clients' pause.
        yield from self._sync_all()
        self._set_deadline()
        yield lambda: self._is_called_off or self._is_free or self._is_late
        if self._is_called_off or not self._is_free:
            return
        self._generations.begin_swap()
        yield lambda: self._is_called_off or self._writes.drained
        yield from self._sync_all()
        yield lambda: self._is_called_off or self._writes.has_replied_to_all
        if self._is_called_off or self._is_busy() or not self._provisional.is_possible:
            self._generations.abort_swap()
            return
        permit = secondary.reason("made-way", follower=follower.name)
        self._provisional.begin(secondary, follower)
        self._generations.exchange(secondary, permit.why)
        self._set_deadline()
        yield lambda: not (volume.is_provisional and volume.is_primary) or self._is_late
        yield lambda: follower.confirmed or not follower.is_established or self._is_late

    def _sync_all(self) -> Steps:
        if not self._is_called_off:
            synced: Awaited[None] = Awaited()
            self._writes.barrier(Waiter.ROLE, synced.end)
            yield lambda: self._is_called_off or synced()

    @property
    def _is_free(self) -> bool:
        return not (self._volume.is_changing_generation or self._is_busy())

    def _set_deadline(self) -> None:
        self._until_s = self._volume.now + self._volume.timeouts.peer_timeout_s

    @property
    def _is_late(self) -> bool:
        return self._volume.now > self._until_s

    @property
    def _is_called_off(self) -> bool:
        """Whether the exchange must end, also because it would keep this node from a claim."""
        volume = self._volume
        is_unfit = bool(volume.full or volume.failed or volume.health.disk_trouble)
        return is_unfit or volume.lease.is_lacking or not self._are_all_in_sync

    # Without etcd, or beside an older release: the secondary first stores a release.

    def _swap_after_release(self, secondary: Peer, follower: Peer) -> Steps:
        volume = self._volume
        connection = secondary.connection_number
        retired = self._retired = Awaited[None]()
        secondary.send(Type.RETIRE)
        self._set_deadline()
        yield lambda: retired() or secondary.connection_number != connection or self._is_late
        self._retired = None
        is_released = retired() and secondary.connection_number == connection
        if is_released and self._refusal() is None:
            permit = secondary.reason("made-way", follower=follower.name)
            self._generations.lose([secondary], permit.why, agreed=True)
            yield lambda: not volume.is_changing_generation or bool(volume.failed)
            yield lambda: follower.confirmed or not follower.is_established
        elif secondary.connection_number == connection:
            secondary.drop("the exchange is called off: a handshake takes its release back")

    def on_retire_stored(self, peer: Peer) -> bool:
        """Handle RETIRE_STORED, and return whether an exchange has asked for it."""
        if self._retired is None or peer is not self._secondary:
            return False
        self._retired.end()
        return True
