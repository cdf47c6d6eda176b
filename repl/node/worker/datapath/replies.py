"""Ending clients' requests as the core has decided: with a reply, with an error, or with none."""

from __future__ import annotations

from typing import cast

from nbdserver.protocol import NBD_EIO
from nbdserver.requests import Request, Responder
from repl.core.model.outbox import Outbox
from repl.core.model.timeouts import PAUSE_S
from repl.core.volume import Volume
from repl.node.clock import volume_now_s
from repl.node.worker.datapath.client_reads import ClientReader, add_once
from repl.node.worker.datapath.clients import Clients
from repl.node.worker.datapath.turns import Turns


class Replier:
    """An executor of the fields of `Outbox` that end requests."""

    def __init__(
        self, volume: Volume, turns: Turns, clients: Clients, reader: ClientReader
    ) -> None:
        self._volume = volume
        self._turns = turns
        self._clients = clients
        self._reader = reader

    def reply(self, box: Outbox) -> None:
        """Answer `box.replies`, and serve `box.reads`. Each client gets one batch."""
        volume = self._volume
        if volume_now_s() - volume.now > PAUSE_S:
            # The turn has taken long enough to count as a process pause, and another node may be
            # primary by now. Let the core decide on these replies again.
            self._turns.begin()
            volume.resubmit(box.replies, box.reads)
            return
        volume.before_replies(box.replies)
        answered: list[Responder] = []
        replies = cast("list[Request]", box.replies)
        index = 0
        while index < len(replies):
            connection = replies[index].connection
            assert connection is not None
            index = connection.reply_done(replies, index)
            add_once(answered, connection)
        if box.reads:
            cached: list[Responder] = []
            for request in box.reads:
                self._reader.answer(request, cached)  # type: ignore[arg-type]
            if cached and self._reader.met_old_data():
                self._clients.abandon_all()  # this also discards their queued replies
                return
            for connection in cached:
                add_once(answered, connection)
        for connection in answered:
            connection.send_replies()

    def abandon(self, box: Outbox) -> None:
        """Close the connections of `box.forget`, or all with `box.abandon_clients`."""
        forgotten = cast("list[Request]", box.forget)
        if box.abandon_clients:
            self._clients.abandon_all()
            # A write that began later could land behind a rollback, or under another holder.
            forgotten = forgotten + self._clients.take_waiting()
        for request in forgotten:
            connection = request.connection
            if connection is not None:
                connection.abandon("the volume is not served here any more")
                connection.reply(request)

    def reject(self, requests: list[Request]) -> None:
        """Answer requests for a part of a damaged block with an I/O error."""
        for request in requests:
            connection = request.connection
            if connection is not None:
                connection.reply(request, NBD_EIO, text="a part of a damaged block")
                connection.send_replies()
