"""The order in which the effects in the core's outbox are carried out, and by which part."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast

from nbdserver.requests import Request
from repl.core.model.failover import FailoverMessage
from repl.core.model.outbox import Outbox
from repl.core.volume import Volume
from repl.messages.events import Note
from repl.node.worker.datapath.actions import ActionRunner
from repl.node.worker.datapath.busy_poll import BusyPoll
from repl.node.worker.datapath.client_reads import ClientReader
from repl.node.worker.datapath.client_writes import ClientWriter
from repl.node.worker.datapath.clients import Clients
from repl.node.worker.datapath.commits import Committer
from repl.node.worker.datapath.growth import Grower
from repl.node.worker.datapath.latency import ReplicaLatency
from repl.node.worker.datapath.pacing import Pacer
from repl.node.worker.datapath.peer_writes import Applier
from repl.node.worker.datapath.peers import Peers
from repl.node.worker.datapath.probes import Prober
from repl.node.worker.datapath.replies import Replier
from repl.node.worker.datapath.snapshot_jobs import SnapshotJobs
from repl.node.worker.datapath.syncs import Syncer
from repl.node.worker.datapath.ticker import Ticker
from repl.node.worker.datapath.turns import Turns
from repl.node.worker.datapath.undo import UndoVersions
from repl.node.worker.datapath.verify_jobs import VerifyJobs


@dataclass(frozen=True, slots=True)
class OutboxExecutor:
    """The dispatcher of one volume's outboxes. It has no state of its own."""

    loop: asyncio.AbstractEventLoop
    volume: Volume
    turns: Turns
    ticker: Ticker
    actions: ActionRunner
    spin: BusyPoll
    latency: ReplicaLatency
    # Clients and peers.
    clients: Clients
    replier: Replier
    peers: Peers
    pacer: Pacer
    # The replica's files.
    reader: ClientReader
    writer: ClientWriter
    applier: Applier
    syncer: Syncer
    committer: Committer
    undo: UndoVersions
    verify_jobs: VerifyJobs
    snapshot_jobs: SnapshotJobs
    grower: Grower
    prober: Prober
    # The rest of the worker.
    on_message: Callable[[FailoverMessage], None]
    on_note: Callable[[Note], None]
    on_change: Callable[[], None]
    cut_device_off: Callable[[], None]

    def carry_out(self, box: Outbox) -> None:
        """Carry out the fields of an outbox, in the order in which `Outbox` declares them."""
        if box.resized:
            self.reader.on_resized()
        if box.messages is not None:
            for message in box.messages:
                self.on_message(message)
        if box.verify is not None:
            self.verify_jobs.carry_out(box.verify)
        if box.snapshots is not None:
            self.snapshot_jobs.carry_out(box.snapshots)
        if box.keep is not None:
            self.undo.begin(box.keep.cause, box.keep.damaged)
        if box.undo_damage:
            self.undo.name_damage(box.undo_damage)
        if box.commit is not None:
            self.committer.start(box.commit)
        if box.send:
            self.peers.send(box.send)
        if box.replies or box.reads:
            self.replier.reply(box)  # first, so that disk I/O cannot delay or fail the replies
        if box.disk:
            self.writer.write(box.disk)
        if box.apply:
            self.applier.apply(box.apply)
        if box.copies:
            self.pacer.read(box.copies)
            self.spin.stop()
        if box.sync:
            self.syncer.request(box.sync)
        if box.abandon_clients or box.forget:
            self.replier.abandon(box)
        if box.dismissal is not None:
            self.clients.dismiss(box.dismissal)
        if box.rejected is not None:
            self.replier.reject(cast("list[Request]", box.rejected))
        for name, reason, ending in box.drop:
            self.peers.on_dropped(name, reason, ending)
        for note in box.notes:
            self.on_note(note)
        if box.cut_device_off:
            self.cut_device_off()
        for number, verdict in box.answers:
            self.actions.on_verdict(number, verdict)
        if box.growth is not None:
            for job in box.growth:
                self.grower.start(job)
        if box.probe is not None:
            self.prober.start(box.probe)
        if box.wake_s:
            # The loop's timers count whole milliseconds, and may fire a little early.
            self.loop.call_later(box.wake_s + 0.001, self.turns.run_without_input)
        if box.closed:
            self.actions.on_closed()
        if box.changed:
            self.ticker.on_volume_changed()
        for name, _reason, _ending in box.drop:
            if name == self.volume.extra_name:
                self.latency.on_connected()  # it may have been the peer until now
        if box.changed or box.answers or box.drop:
            self.pacer.expire_credit()
            self.on_change()

    def after_outbox(self) -> None:
        """End the waits that an outbox, or a result of the disk, has made needless."""
        if self.syncer.waiting_number:
            self.syncer.start_if_ready()
        if self.writer.starved and not self.volume.is_primary:
            self.writer.let_go()
