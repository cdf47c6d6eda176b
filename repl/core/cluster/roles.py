"""Role changes: promotion, resuming after a restart, demotion and handover at a clean stop.

Each change is a procedure of a few steps. `Roles.poll` runs once per turn and retries the step that
is waiting. Only one procedure runs at a time, and a forced step-down aborts it.

In identifiers, "leave" is the handover, and "release" is the promotion grant that the peer gets by
it. See `docs/internals/replication.md` for the conditions of a promotion.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from repl.core.cluster.handover import Departure
from repl.core.cluster.promotion import PromoteRequest, judge, next_after_refusal
from repl.core.model.lineage import Origin
from repl.core.model.states import Phase, Task
from repl.core.model.verdict import granted, refused
from repl.core.state import events
from repl.core.state.barrier import Waiter
from repl.core.wire import Fields, PeerError, Type

if TYPE_CHECKING:
    from repl.core.cluster.full_resync import Comparison
    from repl.core.state.peer import Session
    from repl.core.volume import Volume


class Roles:
    """The role change in progress, if any, and whether a resume is pending."""

    def __init__(self, volume: Volume, resume_pending: bool) -> None:
        self._volume = volume
        #: This node was primary when it crashed or was stopped with clients, and waits to resume.
        self.resume_pending = resume_pending
        #: The first commit after the start is durable. From then on, a sole survivor resumes as
        #: soon as it has revalidated its peers.
        self.hears_peers = False
        self.task: Task | None = None
        self._step: Callable[[], None] | None = None
        self._number = 0
        #: Counts finished procedures, so that `_during` can ignore their late callbacks.
        self._ended = 0
        self._reason, self._request = "", PromoteRequest()
        #: The command number of a clean stop that waits for the current procedure, or 0.
        self._leave_number = 0
        self._resume_after_stop = False
        self.departure = Departure(volume)
        self._asked: Session | None = None
        self._ask_number = 0
        self._granted: Callable[[], None] | None = None
        #: The peer whose promotion this node agreed to, until its new generation arrives.
        self._agreed: Session | None = None
        #: The full comparison in progress, until this replica is marked inconsistent for it.
        self._comparison: Comparison | None = None

    @property
    def agreed(self) -> bool:
        """Whether this node has agreed to a peer's promotion and still awaits the outcome."""
        return self._agreed is not None

    @property
    def stands_back(self) -> bool:
        """Whether the peer was told, or is about to be told, to continue without this replica."""
        compares = self._comparison is not None and self._comparison.stands_back
        return compares or self.task is Task.LEAVING

    @property
    def busy(self) -> bool:
        """Whether a procedure is under way."""
        return self.task is not None or self._agreed is not None

    def poll(self) -> None:
        """Retry the waiting step, then any pending resume or clean stop. Called once per turn."""
        if self._step is not None:
            self._step()
        waits = self.resume_pending and self.hears_peers and not self.busy
        if waits and self._volume.hearing.survivor_goes_on():
            self._resumed()
        self.departure.poll()
        if self._leave_number and self.task is None:
            number, self._leave_number = self._leave_number, 0
            self.leave(number, resume=self._resume_after_stop)

    # Promotion.

    def promote(self, number: int, request: PromoteRequest) -> None:
        """Start a promotion. The result is a verdict under the command's `number`."""
        volume = self._volume
        if volume.is_primary and not self.busy:
            volume.answer(number, granted("this node is primary already"))
            return
        evidence = judge(volume, request)
        if not evidence.verdict.ok:
            volume.answer(number, evidence.verdict)
            return
        self._number = number
        origin, permit = _origin(request), evidence.verdict.reason
        self._reason, self._request = permit, request
        if request.lose_data:
            for session in volume.sessions.values():
                session.drop("an operator promotes this copy as it is")
        self._granted = lambda: self._go(origin, permit, evidence.ask)
        if evidence.ask is not None:
            self._ask(evidence.ask, resume=False)
        else:
            self._granted()

    def _ask(self, session: Session, *, resume: bool) -> None:
        self.task = Task.ASKING
        self._asked = session
        self._ask_number += 1
        session.live.unagreed_since_s = self._volume.now
        generation = self._volume.commits.stored.generation.id
        session.send_control(
            Type.PROMOTE_ASK,
            {"number": self._ask_number, "generation": generation, "resume": resume},
        )

    def on_ask(self, session: Session, fields: Fields) -> None:
        """Handle PROMOTE_ASK: agree to the peer's promotion, or reply with an objection.

        This node agrees only if it is not primary and does not win a race for the role. It stores
        that it is not primary before it sends the agreement.
        """
        number = fields.number("number")
        refusal = self._objection(session, fields.number("generation"))
        if refusal:
            no = {"number": number, "agree": False, "reason": refusal}
            session.send_control(Type.PROMOTE_ANSWER, no)
            return
        volume = self._volume
        if self.task is Task.ASKING:
            self._refuse_own(f"{session.name} asked at the same time and has the lower node id")
        self._agreed = None if fields.flag("resume") else session
        self.resume_pending = False
        if volume.facts.is_primary:
            volume.change_facts(is_primary=False)
        yes = {"number": number, "agree": True, "reason": ""}
        agree = session.on_this_connection(lambda: session.send_control(Type.PROMOTE_ANSWER, yes))
        volume.commits.when_stored(volume.facts, agree)

    def _objection(self, session: Session, generation_id: int) -> str:
        volume = self._volume
        if volume.is_primary:
            node = volume.node
            # Older releases advise nothing but waiting, so the remedy is part of the reason.
            return f"{node} is primary; first, on {node}: replctl demote {volume.name}"
        if session.phase not in (Phase.ESTABLISHED, Phase.TARGET):
            return f"{volume.node} has not finished the handshake"
        if self.task is Task.ASKING and volume.facts.node_id < session.node_id:
            return f"{volume.node} is being promoted itself"
        if self.stands_back or self.task in (Task.PROMOTING, Task.DEMOTING):
            assert self.task is not None
            return f"{volume.node} is {self.task.value}"
        # Skip this check on a resync target. It cannot serve, whatever its generation, and a new
        # replica has no generation at all.
        stored_id = volume.commits.generation_id
        if session.phase is Phase.ESTABLISHED and stored_id != generation_id:
            return f"{volume.node} holds another generation"
        return ""

    def on_answer(self, session: Session, fields: Fields) -> None:
        """Handle PROMOTE_ANSWER: continue the promotion or resume, or report the peer's refusal."""
        agree, reason = fields.flag("agree"), fields.text("reason")
        number = fields.number("number")
        if not 0 < number <= self._ask_number:
            raise PeerError("PROMOTE_ANSWER: nothing was asked")
        if number == self._ask_number:
            session.live.unagreed_since_s = None
        if self.task is not Task.ASKING or number != self._ask_number:
            # This node has since withdrawn its request in favour of the peer's.
            if agree:
                session.drop("it agreed to a question that was withdrawn")
            return
        if not agree:
            self._refuse_own(reason)
            return
        assert self._granted is not None
        self._granted()

    def _refuse_own(self, reason: str) -> None:
        number, self._number = self._number, 0
        self._end()
        if number:
            next_step = next_after_refusal(self._volume)
            self._volume.answer(number, refused("PROMOTE_PEER_REFUSED", reason, next_step))

    def _go(self, origin: Origin, permit: str, asked: Session | None) -> None:
        volume = self._volume
        joining = any(session.phase is Phase.JOINING for session in volume.sessions.values())
        if volume.changes.busy or joining:
            self._step = lambda: self._go(origin, permit, asked)
            self.task = Task.PROMOTING
            return
        self.task = Task.PROMOTING
        self._step = None
        volume.changes.promote(origin, permit, self._during(self._promoted), asked)

    def _promoted(self) -> None:
        number, self._number = self._number, 0
        self.resume_pending = False
        self._end()
        events.promoted(self._volume, self._request, self._reason)
        # The write that found this disk full came from the former primary. No client of this node
        # waits for it.
        self._volume.full = ""
        self._volume.become_primary()
        self._volume.absence.became_primary()
        if number:
            self._volume.answer(number, granted(self._reason))

    def followed_generation(self, session: Session) -> None:
        """Record that this node has stored a connected primary's new generation."""
        if self._agreed is session:
            self._agreed = None
        self.resume_pending = False
        self._volume.offer(session.name)

    def agreement_ended(self, session: Session) -> None:
        """End the agreement to this peer's promotion: it is primary, or the replicas are equal."""
        if self._agreed is session:
            self._agreed = None

    # Resuming after a restart.

    def try_resume(self, session: Session) -> None:
        """Resume as primary in the same generation, if a resume is pending and safe.

        An established peer must agree first, since it may have been promoted meanwhile. If this
        node is alone in its in-sync set and is the peer's resync source, it resumes at once.
        """
        if not self.resume_pending or self.busy or self._volume.is_primary:
            return
        if session.phase is Phase.ESTABLISHED:
            self._granted = self._resumed
            self._ask(session, resume=True)
        elif session.phase is Phase.SOURCE and self._volume.facts.alone:
            self._resumed()

    def _resumed(self) -> None:
        self.resume_pending = False
        self._end()
        self._volume.tell("RESUMED", "resuming as primary after a restart")
        self._volume.intents.connection_ended()
        self._volume.become_primary()
        self._volume.absence.became_primary()

    # Demotion.

    def demote(self, number: int, *, drop_clients: bool) -> None:
        """Start a demotion. The result is a verdict under the command's `number`.

        The steps: drain writes, flush, wait until the established members have confirmed the
        current generation, then store that this node is no longer primary.
        """
        volume = self._volume
        if not volume.is_primary and self.task is None:
            self.resume_pending = False
            if volume.facts.is_primary:
                volume.change_facts(is_primary=False)
            volume.commits.request(lambda: volume.answer(number, granted("it was not primary")))
            return
        if self.busy or (volume.full and volume.changes.busy):
            volume.answer(number, refused("VOLUME_BUSY", "another change is in progress"))
            return
        if volume.full:
            self._demote_without_draining(number)
            return
        self._number = number
        self._begin_demotion(Task.DEMOTING, drop_clients, self._demoted)

    def _demote_without_draining(self, number: int) -> None:
        """Demote on a full disk, where writes wait for free space that may never come.

        Those writes were not acknowledged, and are abandoned. Write intents on both nodes cover the
        blocks that they may have changed, and the next handshake has those blocks compared.
        """
        volume = self._volume
        self.step_down("it is demoted while writes wait for room on its disk")
        reason = "writes that waited for room were not carried out"
        volume.commits.request(lambda: volume.answer(number, granted(reason)))

    def _begin_demotion(self, task: Task, drop_clients: bool, then: Callable[[], None]) -> None:
        volume = self._volume
        self.task = task
        volume.freeze("demoting")
        if drop_clients:
            volume.outbox.abandon_clients = True
            volume.writes.go_silent()
        for session in volume.sessions.values():
            if session.phase is Phase.GREETING:
                session.drop("demotion does not wait for a handshake")
        self._step = lambda: self._demotion_drained(then)

    def _demotion_drained(self, then: Callable[[], None]) -> None:
        if self._volume.changes.busy:
            return
        if self._volume.full and self.task is Task.DEMOTING:
            number, self._number = self._number, 0
            self._demote_without_draining(number)
        elif self._volume.writes.drained:
            self._step = None
            flushed = self._during(lambda: self._demotion_flushed(then))
            self._volume.writes.barrier(Waiter.ROLE, flushed)

    def _demotion_flushed(self, then: Callable[[], None]) -> None:
        self._step = lambda: self._demotion_confirmed(then)

    def _demotion_confirmed(self, then: Callable[[], None]) -> None:
        volume = self._volume
        waiting = [s for s in volume.established_members() if not s.confirmed]
        if waiting or volume.changes.busy:
            return
        self._step = None
        volume.clear_intents()
        volume.change_facts(is_primary=False)
        volume.commits.request(self._during(lambda: self._stepped_down(then)), with_maps=True)

    def _stepped_down(self, then: Callable[[], None]) -> None:
        volume = self._volume
        volume.become_secondary()
        # Requests that arrived after the drain had no effect. Drop them without a reply.
        volume.outbox.abandon_clients = True
        volume.writes.drop_held()
        volume.writes.silent = False
        volume.thaw("demoting")
        then()

    def _demoted(self) -> None:
        number, self._number = self._number, 0
        self._end()
        self._volume.answer(number, granted("all writes are on every copy that is in sync"))

    def step_down(self, reason: str) -> None:
        """Become secondary at once and drop all peers. Writes in flight never get a reply."""
        volume = self._volume
        volume.tell("STEPPED_DOWN", f"this node steps down: {reason}", reason=reason)
        self.fail_task(reason)
        volume.outbox.abandon_clients = True
        volume.writes.abandon()
        volume.become_secondary()
        volume.thaw("demoting")
        volume.change_facts(is_primary=False)
        self.resume_pending = False
        volume.commits.request(with_maps=True)
        for session in volume.sessions.values():
            # No need to wait for the commit: the next HELLO waits until all of this is stored.
            session.drop(reason)

    # Handover at a clean stop.

    def leave(self, number: int, *, resume: bool) -> None:
        """Hand over to the peer, so that it can be promoted without a confirmation.

        With `resume`, a primary asks for its role again at the next start.
        """
        volume = self._volume
        self._resume_after_stop = resume
        if self.task is Task.COMPARING:
            self.fail_task(f"{volume.node} is being stopped")
        if self.task is not None:
            self._leave_number = number
            return
        self._number = number
        if volume.is_primary and volume.full:
            # Writes cannot drain to a full disk. The volume record still says primary, so this node
            # resumes at the next start.
            volume.answer(number, granted("left; writes that waited for room were not answered"))
            self._number = 0
        elif volume.is_primary and not volume.failed:
            self._begin_demotion(Task.LEAVING, True, self._demoted_for_stop)
        elif volume.failed:
            volume.commits.request(self._left)
        else:
            self.task = Task.LEAVING
            volume.syncs.request(self._during(self._hand_over))

    def _demoted_for_stop(self) -> None:
        # Nothing resumes before the stop, since the task stays LEAVING. Whatever cancels a pending
        # resume after a start (a newer generation, a failed disk) cancels this one too.
        self.resume_pending = self._resume_after_stop
        self._hand_over()

    def _hand_over(self) -> None:
        volume = self._volume
        members = volume.established_members()
        if not members or volume.failed or volume.facts.holds_release:
            self._left()
            return
        session = members[0]
        self._step = lambda: self._await_left(session)
        self.release_to(session, compares=False)

    def release_to(self, session: Session, *, compares: bool) -> None:
        """Store that this node will not be promoted without contact, then send LEAVE.

        `compares` is true if the reason is a full comparison of this replica rather than a stop.
        """
        volume = self._volume
        behind_primary = session.peer_status.get("role") == "primary"
        volume.change_facts(released=True, is_primary=False, outdated=behind_primary)
        body = {"outdated": behind_primary, "compares": compares}
        leave = session.on_this_connection(lambda: session.send_control(Type.LEAVE, body))
        volume.commits.request(leave)

    def _await_left(self, session: Session) -> None:
        if not session.connected:
            self._left()

    def on_leave_stored(self, session: Session) -> None:
        """Handle LEAVE_STORED: the peer stored the promotion grant, or continues without us."""
        if self._volume.failed:
            session.drop("the local copy failed")
        elif self.task is Task.LEAVING:
            self._left()
        elif self._comparison is not None and self._comparison.stands_back:
            self._comparison.stored_there(session)
        else:
            raise PeerError("LEAVE_STORED: this node is not leaving")

    def _left(self) -> None:
        number, self._number = self._number, 0
        self._step = None
        if number:
            self._volume.answer(number, granted("left"))

    # Full comparison of this replica (see `Comparison`).

    def stand_back(self, number: int, comparison: Comparison) -> None:
        """Start a full comparison: hand over to the peer, then mark this replica inconsistent.

        This node must be a secondary with no procedure in progress.
        """
        assert not self.busy and not self._volume.is_primary
        self.task = Task.COMPARING
        self._number = number
        self._comparison = comparison
        self._step = comparison.poll

    def end_comparison(self) -> int:
        """End the comparison procedure, whatever its outcome, and return its command number."""
        number, self._number = self._number, 0
        self._end()
        return number

    # Shared.

    def connection_ended(self, session: Session) -> None:
        """Forget any agreement with this peer, and fail a promotion that waits for its reply."""
        if self._agreed is session:
            self._agreed = None
        if self.task is Task.ASKING and self._asked is session:
            self._refuse_own(f"the connection to {session.name} broke while it was asked")

    def disk_failed(self) -> None:
        """Abort the current procedure and cancel a pending resume after a local disk failure."""
        self.resume_pending = False
        self.fail_task("the local copy failed")

    def fail_task(self, reason: str) -> None:
        """Abort the current procedure and fail its command. A clean stop still reports success."""
        number, self._number = self._number, 0
        leaving = self.task is Task.LEAVING
        self._end()
        self._agreed = None
        if number:
            verdict = granted("left") if leaving else refused("VOLUME_BUSY", reason)
            self._volume.answer(number, verdict)

    def _during(self, act: Callable[[], None]) -> Callable[[], None]:
        """Wrap a commit or sync callback so that it does nothing once this procedure has ended."""
        ended = self._ended

        def guarded() -> None:
            if self._ended == ended:
                act()

        return guarded

    def _end(self) -> None:
        self._ended += 1
        self.task = None
        self._step = None
        self._asked = None
        self._granted = None
        self._comparison = None


def _origin(request: PromoteRequest) -> Origin:
    if request.lose_data:
        return Origin.DATA_LOST
    return Origin.PEER_DEAD if request.peer_dead else Origin.PROMOTED
