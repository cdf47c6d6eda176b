"""One node's gateway: it keeps each client request until a primary has answered it.

On the primary, the gateway is the host. It gives its own clients' requests and its peer's to the
local volume. On the other node it is the forwarder, and uses the link. While there is neither
a local primary nor a session, requests wait. The rules that comments name are defined in
docs/internals/forwarding.md.

The gateway is pure. The caller reports what has happened, and then carries out `take()` until that
is empty. Requests (`op`) and their results are opaque. The caller must report the current
`GatewayView` before it reports a reply or a dropped request of the volume.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Hashable
from typing import Final

from repl.core.forwarding.absence import AbsenceLog
from repl.core.forwarding.effects import CloseReason, Effects, GatewayClient, GatewayEntry, Job
from repl.core.forwarding.history import History
from repl.core.forwarding.hosting import Hosting
from repl.core.forwarding.messages import (
    Account,
    AskHeard,
    Decline,
    Doubts,
    End,
    Forward,
    Generations,
    Heard,
    Join,
    Message,
    NewWriter,
    Offer,
    Ping,
    Ready,
    Reply,
    Settled,
    Welcome,
)
from repl.core.forwarding.order import WriteOrder
from repl.core.forwarding.view import GatewayView
from repl.core.model.lineage import Lineage
from repl.core.model.timeouts import SHORT_PAUSE_S, Timeouts
from repl.core.wire import PeerError


class GatewayRoute(enum.Enum):
    """Where the requests of this node's clients go."""

    HERE = "here"
    PEER = "peer"
    WAITING = "waiting"


#: Aliases for use in every request: looking up an enum member is several times slower.
_HERE: Final = GatewayRoute.HERE
_PEER: Final = GatewayRoute.PEER
_WAITING: Final = GatewayRoute.WAITING


class Gateway:
    """The gateway of one volume on one node. It lives as long as its clients' connections."""

    def __init__(
        self, view: GatewayView, random_id: Callable[[], int], now_s: float, timeouts: Timeouts
    ) -> None:
        self.view = view
        self._alone = view.alone
        self._random_id = random_id
        self._now_s = now_s
        self._timeouts = timeouts
        self._effects = Effects()
        self.route = _WAITING
        self._clients: dict[Hashable, GatewayClient] = {}
        #: The unanswered requests of this node's clients, by number, in arrival order.
        self._kept: dict[int, GatewayEntry] = {}
        self._number = 0
        self._order = WriteOrder()
        self._history = History(view.lineage)
        #: Kept from going on without the peer's gateway until the peer has had the account.
        self._absence: AbsenceLog | None = None
        self._born_counter = view.lineage[0].counter if view.lineage else 0
        #: The id of the newest generation that the peer's gateway may know.
        self._told_id = view.lineage[0].id if view.lineage else 0
        # The link.
        self.is_linked = False
        self._link_alive_s = now_s
        #: Without a link: the time by which a peer that is running has made a new one.
        self._link_due_s = now_s + timeouts.meeting_s
        self._peer_offer: Offer | None = None
        #: Whether this node has declined the peer's offer, and whether the peer has declined ours.
        self.has_declined = self._is_declined = False
        self.peer_clients = 0
        # As the host.
        #: The id of this period as primary. 0 while this node does not serve.
        self.term = 0
        self._offered_bytes = 0
        self._hosting = Hosting(0, self._order)
        self._join: Join | None = None
        #: The peer's requests that are in the local volume, from any session of this term.
        self._hosted_running = 0
        self._flush: Job | None = None
        #: A write has completed since the gateway's last flush began.
        self._has_unsynced = True
        # As the forwarder.
        self._session = self._last_session = 0
        self._heard = self._heard_sent = 0
        self.forwarded_total = self.replayed_total = 0
        self._advance()

    def take(self) -> Effects:
        """Return the effects of all inputs since the last call. Do not keep an empty result."""
        hosting = self._hosting
        if hosting.needs_sync and self._flush is None:
            self._start_flush()
        if hosting.has_unasked and self._order.waiting:
            hosting.has_unasked = False
            self._send(AskHeard())
        effects = self._effects
        if not effects.empty:
            self._effects = Effects()
        return effects

    # The volume and the clock.

    def observe(self, view: GatewayView) -> None:
        """Take the current state of the local volume."""
        before = self.view
        if view == before:
            return
        self.view, self._alone = view, view.alone
        if self.term and not view.serving:
            self._end_term()
        if self.route is _HERE and view.lineage != before.lineage:
            self._history.learn(view.lineage)
            if self._hosting.is_open:
                self._told_id = view.lineage[0].id
                self._send(Generations(view.lineage))
        self._advance()

    def set_timeouts(self, timeouts: Timeouts) -> None:
        """Use other timeouts from the next tick on."""
        self._timeouts = timeouts

    def tick(self, now_s: float) -> None:
        """Take the time. Call this several times a second."""
        if now_s - self._now_s > SHORT_PAUSE_S:
            # The silence was this process's own.
            self._link_alive_s, self._link_due_s = now_s, now_s + self._timeouts.meeting_s
        self._now_s = now_s
        if self.is_linked and now_s - self._link_alive_s > self._timeouts.peer_timeout_s:
            self._drop_silent_link(f"the peer was silent for {self._timeouts.peer_timeout_s:g} s")
        if self.route is _PEER:
            self._send_heard()
        self._send_ping()
        self._advance()

    def done(self, job: Job, result: object) -> None:
        """Take the local volume's reply to a job."""
        entry = job.entry
        if job.term != self.term:
            self._effects.discarded.append(result)
        elif entry is None:
            self._flush = None
            self._hosting.on_synced(self._effects)
        else:
            self._has_unsynced |= entry.writes
            if job.session:
                self._hosted_done(job, entry, result)
            else:
                self._answer(entry, result)

    def dropped(self, job: Job) -> None:
        """Record that the local volume will never answer a job, which ends this node's term."""
        if job.term == self.term:
            self._end_term()

    # This node's clients.

    def connect(self, handle: Hashable, pinned: bool) -> None:
        """Take a new client. A `pinned` one is served only during this term as primary."""
        if not self._clients:
            self._history.skip(self.view.lineage)
        self._clients[handle] = GatewayClient(handle, pinned)
        self._close_stranded()
        self._send_ping()

    def disconnect(self, handle: Hashable) -> None:
        """Forget a client. Its requests that are with a primary finish, but are never replayed."""
        client = self._clients.pop(handle, None)
        if client is not None:
            client.gone = True
            self._release_departed()
            self._send_ping()

    def request(self, handle: Hashable, op: object, writes: bool, offset: int, length: int) -> None:
        """Take a valid request. `writes` says whether it changes the given range."""
        client = self._clients.get(handle)
        if client is None:
            self._effects.released.append(op)
            return
        self._number += 1
        entry = GatewayEntry(self._number, client, op, writes, offset, length)
        self._kept[self._number] = entry
        if writes and not client.writer:
            client.writer, client.token = True, self._random_id()
            if self.is_in_session:
                self._send(NewWriter(client.token))
        if self.route is _WAITING or client.token or not self._try_start(entry):
            self._advance()

    def settled(self, token: int) -> None:
        """Record that the clients which had left at `Effects.new_writers` have been reported."""
        self._send(Settled(token))

    @property
    def kept(self) -> Collection[GatewayEntry]:
        """The unanswered requests of this node's clients."""
        return self._kept.values()

    @property
    def is_in_session(self) -> bool:
        """Whether the two gateways work together, as host and forwarder."""
        return self.route is _PEER or self._hosting.is_open

    @property
    def is_offered(self) -> bool:
        """Whether the peer has said on this link that it is primary."""
        return self._peer_offer is not None

    @property
    def is_held_for_peer(self) -> bool:
        """Whether this node is primary, and a request waits for the peer to join."""
        if not self.term or not self._kept or self.is_in_session:
            return False
        return self.route is _WAITING or self._waits_for_peer()

    @property
    def waiting_writers(self) -> list[Hashable]:
        """The clients whose first write waits for the other node."""
        return [client.handle for client in self._clients.values() if client.token]

    def forwarded(self, number: int) -> object | None:
        """Return the request that a `Reply` with this number answers, or None if there is none."""
        entry = self._kept.get(number)
        return entry.op if entry is not None and entry.started and self.route is _PEER else None

    def _try_start(self, entry: GatewayEntry) -> bool:
        if entry.writes and not entry.claimed and not self._order.admit(entry):
            return False
        self._start(entry)
        return True

    def _start(self, entry: GatewayEntry) -> None:
        """Give a request, which has its claim, to the primary."""
        assert not entry.started and entry.claimed == entry.writes, "range-claim rule: no claim"
        entry.started = True
        client = entry.client
        if client is None:
            hosting = self._hosting
            assert hosting.is_open, "session rule: a request of a session that has ended"
            if entry.writes:
                hosting.writes[entry.number] = entry
            self._hosted_running += 1
            self._effects.submit.append(Job(entry, self.term, hosting.session))
            return
        assert not client.gone and not client.token, "new-writer rule: the client must not act"
        client.served = True
        self.replayed_total += entry.in_doubt
        entry.in_doubt = entry.writes
        if self.route is _HERE:
            if entry.writes and self._absence is not None:
                self._absence.add(entry.offset, entry.length)
            self._effects.submit.append(Job(entry, self.term, 0))
        else:
            assert self.route is _PEER and not client.pinned, "a pinned client is forwarded"
            self._send_heard()
            self.forwarded_total += 1
            self._effects.send.append(
                Forward(entry.number, entry.op, entry.writes, entry.offset, entry.length)
            )

    def _start_kept(self) -> None:
        """Start every request that can start, in arrival order."""
        self._start_admitted()
        for entry in self._kept.values():
            assert entry.client is not None
            if not (entry.started or entry.queued or entry.client.token):
                self._try_start(entry)

    def _start_admitted(self) -> None:
        if self._order.waiting:
            for entry in self._order.take_admitted():
                self._start(entry)

    def _answer(self, entry: GatewayEntry, result: object) -> None:
        del self._kept[entry.number]
        self._history.on_reply()
        self._effects.answers.append((entry.op, result))
        if entry.writes:
            self._order.release(entry)
            self._start_admitted()

    def _release_departed(self) -> None:
        for entry in list(self._kept.values()):
            assert entry.client is not None
            if entry.client.gone and not entry.started:
                del self._kept[entry.number]
                self._order.release(entry)
                self._effects.released.append(entry.op)
        self._start_admitted()

    def _close(self, clients: list[GatewayClient], reason: CloseReason) -> None:
        for client in clients:
            if not client.gone:
                client.gone = True
                del self._clients[client.handle]
                self._effects.close.append((client.handle, reason))
        if clients:
            self._release_departed()

    def _close_stranded(self) -> None:
        """Close the clients that only this node could serve, unless it does."""
        if not self.term:
            self._close(
                [each for each in self._clients.values() if each.pinned], CloseReason.NOT_PRIMARY
            )
            if self.view.peer_forwards is False:
                self._close(list(self._clients.values()), CloseReason.CANNOT_FORWARD)

    # Changes of the route.

    def _advance(self) -> None:
        """Take every step towards a route that is possible now."""
        if self.view.serving and not self.term:
            self._begin_term()
        elif self.term and self._is_declined and self._offered_bytes != self.view.size_bytes:
            self._offer()  # the peer may have declined only because it grew first
        if not self.term:
            self._close_stranded()
            self._ask_to_join()
        elif self._join is not None and not self._hosted_running:
            self._welcome(self._join)
        elif self.route is _WAITING or self._waits_for_peer():
            self._try_without_peer()

    def _stop_route(self) -> None:
        """Keep every request for the next primary."""
        self.route = _WAITING
        for entry in self._order.waiting[:]:
            self._order.release(entry)
        for entry in self._kept.values():
            entry.started = False
            self._order.release(entry)
        self._release_departed()

    def _prepare_route(self, lineage: Lineage, account: Account | None) -> None:
        """Close the clients that must not go on, and claim for the replays of the others."""
        assert self.route is _WAITING
        clients = list(self._clients.values())
        loss = self._history.loss_in(lineage)
        if loss is not None:
            self._close([each for each in clients if each.served], loss)
        accounted_after = None if account is None else account.after_counter
        is_superseded = account is not None and account.new_writer
        if is_superseded or self._history.has_gap(lineage, self.view.node_id, accounted_after):
            self._close(
                [each for each in clients if each.served or each.writer], CloseReason.SUPERSEDED
            )
        self._history.learn(lineage)
        if account is not None:
            for entry in self._kept_among(account.unstarted):
                entry.in_doubt = False
            owners = [entry.client for entry in self._kept_among(account.overwritten)]
            self._close([owner for owner in owners if owner is not None], CloseReason.OVERWRITTEN)
        for entry in self._kept.values():
            if entry.in_doubt:
                is_claimed = self._order.seize(entry)
                assert is_claimed, "range-claim rule: two writes in doubt overlap"

    def _kept_among(self, numbers: tuple[int, ...]) -> list[GatewayEntry]:
        return [self._kept[number] for number in numbers if number in self._kept]

    def _doubts(self) -> Doubts:
        writes = (e for e in self._kept.values() if e.in_doubt and not e.started)
        return Doubts(tuple((e.number, e.offset, e.length) for e in writes), self._last_session)

    def _account_for(self, doubts: Doubts) -> Account:
        unstarted, log = self._hosting.unstarted(doubts), self._absence
        harmless = set(unstarted)
        overwritten = tuple(
            number
            for number, offset, length in doubts.writes
            if log is not None and number not in harmless and log.overlaps(offset, length)
        )
        new_writer = log is not None and log.has_new_writer
        return Account(unstarted, overwritten, new_writer, self._born_counter)

    def _announce_writers(self) -> None:
        for client in self._clients.values():
            if client.token:
                self._send(NewWriter(client.token))

    # As the host.

    def _begin_term(self) -> None:
        self._leave_session()
        self.term = self._random_id()
        self._has_unsynced = True
        self._offer()

    def _offer(self) -> None:
        view = self.view
        self._is_declined, self._offered_bytes = False, view.size_bytes
        self._send(Offer(self.term, view.volume_id, view.size_bytes, self._doubts()))

    def _end_term(self) -> None:
        self.term = self._hosted_running = 0
        self._flush = None
        self._effects.submit.clear()
        self._end_hosting()
        self._hosting.release_claims()
        self._stop_route()
        self._send(End())
        self._close_stranded()

    def _end_hosting(self) -> None:
        self._join = None
        if self._hosting.is_open:
            self._hosting.close(self._effects)
            if self.term:
                self._start_admitted()

    def _serve_here(self, account: Account | None) -> None:
        if self.route is _WAITING:
            self._prepare_route(self.view.lineage, account)
            self.route, self._last_session = _HERE, 0

    def _welcome(self, join: Join) -> None:
        assert not self._hosted_running, "session rule: an earlier session is not finished"
        self._join = None
        self._serve_here(join.account)
        account = self._account_for(join.doubts)
        self._hosting.release_claims()
        self._hosting = Hosting(join.session, self._order)
        decided = {*account.unstarted, *account.overwritten}
        taken = self._hosting.reserve(each for each in join.doubts.writes if each[0] not in decided)
        account = Account(
            account.unstarted,
            account.overwritten + taken,
            account.new_writer,
            account.after_counter,
        )
        self._told_id = self.view.lineage[0].id
        self._send(Welcome(join.session, self.view.lineage, account))
        self._announce_writers()
        self._start_kept()

    def _hosted_done(self, job: Job, entry: GatewayEntry, result: object) -> None:
        self._hosted_running -= 1
        hosting = self._hosting
        if not hosting.is_open:
            self._effects.discarded.append(result)
            self._advance()
            return
        assert job.session == hosting.session, "session rule: two sessions at once"
        if self._alone and (self._has_unsynced or self._flush is not None):
            hosting.hold(entry, result)  # the lone-primary rule
        else:
            hosting.reply(entry, result, self._effects)

    def _start_flush(self) -> None:
        self._flush = Job(None, self.term, 0)
        self._has_unsynced = False
        self._hosting.on_sync_started()
        self._effects.submit.append(self._flush)

    def _waits_for_peer(self) -> bool:
        """Return whether a request on the primary cannot start without the peer's gateway."""
        if self._order.waiting and self._hosting.has_claims:
            return True
        return any(client.token for client in self._clients.values())

    def _try_without_peer(self) -> None:
        """Go on without the peer's gateway if the absence rule allows it, or work towards that."""
        view, timeouts = self.view, self._timeouts
        if self.is_linked and self._peer_offer is None and not self._is_declined:
            if not self._alone or self._now_s - self._link_alive_s < timeouts.reconnect_grace_s:
                return
            self._drop_silent_link("the peer is silent, and has left the in-sync set")
        if view.peer_forwards is False:
            self._go_without_peer()
        elif view.peer_forwards and not self.is_linked:
            return  # the peer is there, so its link is about to come
        elif not self._alone:
            if self._kept and self._flush is None and view.peer_forwards is None:
                self._start_flush()  # it needs the member, and so starts the peer-loss rule
        elif view.lineage[0].id != self._told_id:
            self._go_without_peer()
        elif self._kept and (self.is_linked or self._now_s >= self._link_due_s):
            self._effects.new_generation = True

    def _go_without_peer(self) -> None:
        view = self.view
        is_visible = self._alone and view.lineage[0].id != self._told_id
        assert is_visible or view.peer_forwards is False, "absence rule: the peer cannot notice"
        if self._absence is None:
            self._absence = AbsenceLog(view.size_bytes)
        self._hosting.release_claims()
        self._serve_here(None)
        for client in self._clients.values():
            if client.token:
                client.token = 0
                self._absence.has_new_writer = True
        self._start_kept()

    # As the forwarder.

    def _ask_to_join(self) -> None:
        offer, view = self._peer_offer, self.view
        if offer is None or self._session:
            return
        # A primary of the same volume may have grown first. It still serves this node's clients.
        is_ours = view.volume_id == offer.volume_id and offer.size_bytes >= view.size_bytes
        if not (is_ours or (view.volume_id == 0 and offer.size_bytes == view.size_bytes)):
            if not self.has_declined:
                self.has_declined = True
                self._send(Decline())
            return
        self.has_declined = False
        self._session = self._random_id()
        self._send(Join(offer.term, self._session, self._doubts(), self._account_for(offer.doubts)))

    def _on_welcome(self, welcome: Welcome) -> None:
        if welcome.session != self._session or self.route is not _WAITING:
            return
        self._absence = None
        self._hosting = Hosting(0, self._order)
        self._prepare_route(welcome.lineage, welcome.account)
        self.route, self._last_session = _PEER, self._session
        self._heard = self._heard_sent = 0
        self._start_kept()
        self._send(Ready())
        self._announce_writers()

    def _on_reply(self, reply: Reply) -> None:
        if self.route is not _PEER:
            return  # from a session that this node has left
        entry = self._kept.get(reply.number)
        if entry is None or not entry.started:
            raise PeerError(f"a reply to the request {reply.number}, which is not open")
        self._heard += entry.writes
        self._answer(entry, reply.result)

    def _send_heard(self) -> None:
        if self._heard != self._heard_sent:
            self._heard_sent = self._heard
            self._effects.send.append(Heard(self._heard))

    def _leave_session(self) -> None:
        self._session = 0
        if self.route is _PEER:
            self._stop_route()

    # The link.

    def link_up(self) -> None:
        """Take a new link. It replaces the old one, of which nothing more may be received."""
        self.link_down()
        self.is_linked = True
        self.link_alive()
        if self.term:
            self._offer()
        self._send_ping()

    def link_down(self) -> None:
        """Record that the link has ended."""
        if not self.is_linked:
            return
        self.is_linked = self.has_declined = False
        self._link_due_s = self._now_s + self._timeouts.reconnect_grace_s
        self._peer_offer = None
        self.peer_clients = 0
        effects = self._effects
        effects.discarded += [each.result for each in effects.send if isinstance(each, Reply)]
        effects.send.clear()
        self._end_hosting()
        self._leave_session()

    def link_alive(self) -> None:
        """Record that bytes have arrived on the link. Only a part of a message needs this call."""
        self._link_alive_s = self._now_s

    def receive(self, message: Message) -> None:
        """Take the link's next message. After a PeerError, the caller must drop the link."""
        assert self.is_linked
        self._link_alive_s = self._now_s
        if isinstance(message, Reply):
            self._on_reply(message)
        elif isinstance(message, Forward):
            if self._hosting.is_open:
                self._try_start(self._hosting.accept(message))
        elif isinstance(message, Heard):
            if self._hosting.is_open:
                self._hosting.on_heard(message.count)
                self._start_admitted()
        elif isinstance(message, Ping):
            self.peer_clients = message.clients
        else:
            self._on_control(message)
            self._advance()

    def _on_control(self, message: Message) -> None:
        if isinstance(message, (Offer, End)):
            self._peer_offer = message if isinstance(message, Offer) else None
            self.has_declined = False
            self._leave_session()
            if isinstance(message, Offer):
                self._end_hosting()
        elif isinstance(message, Decline):
            self._is_declined = not self._hosting.is_open
        elif isinstance(message, Join):
            if self.term and message.term == self.term:
                self._end_hosting()
                self._join, self._is_declined = message, False
        elif isinstance(message, Welcome):
            self._on_welcome(message)
        elif isinstance(message, NewWriter):
            self._effects.new_writers.append(message.token)
        elif self.is_in_session:
            self._on_session_control(message)

    def _on_session_control(self, message: Message) -> None:
        if isinstance(message, Settled):
            for client in self._clients.values():
                if client.token == message.token:
                    client.token = 0
            self._start_kept()
        elif self.route is _HERE:
            if isinstance(message, Ready):
                self._absence = None
                self._hosting.on_ready()
                self._start_admitted()
        elif isinstance(message, Generations):
            self._history.learn(message.lineage)
        elif isinstance(message, AskHeard):
            self._send_heard()

    def _drop_silent_link(self, reason: str) -> None:
        self.link_down()
        self._link_due_s = self._now_s
        self._effects.drop_link = reason

    def _send_ping(self) -> None:
        self._send(Ping(sum(not client.pinned for client in self._clients.values())))

    def _send(self, message: Message) -> None:
        if self.is_linked:
            self._effects.send.append(message)
