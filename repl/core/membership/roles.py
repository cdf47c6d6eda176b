"""Role changes: promotion, resuming after a restart, demotion and handover at a clean stop.

Each change is a procedure of a few steps. `Roles.poll` runs once per turn and retries the step that
is waiting. Only one procedure runs at a time, and a forced step-down aborts it.

A handover sends the LEAVE frame, by which the peer gets a promotion grant (`holds_release` in its
record). See `docs/internals/promotion.md` for the conditions of a promotion.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from repl.core.membership import promotion, revalidation, succession
from repl.core.membership.generations import Generations
from repl.core.membership.handover import Handover
from repl.core.membership.process_pause import ProcessPause
from repl.core.membership.promotion import PromoteRequest, after_objection, judge, takeover_refusal
from repl.core.model.failover import PACEMAKER
from repl.core.model.lineage import Origin
from repl.core.model.states import AGREED, Phase, Role, Task
from repl.core.model.verdict import granted, refused
from repl.core.replication.checkpoint import Checkpoints
from repl.core.replication.writes import ClientWrites
from repl.core.resync import recovery
from repl.core.state.durability import Waiter
from repl.core.state.volume_state import Peer, VolumeState
from repl.core.wire import Fields, PeerError, Type
from repl.messages.wording.reasons import Reason, quoted

#: The request with which a former primary promotes itself, if resuming needs a new generation.
_RESUMING = PromoteRequest(by="a restart")


class Roles:
    """The procedures that change this node's role."""

    def __init__(
        self,
        volume: VolumeState,
        writes: ClientWrites,
        checkpoints: Checkpoints,
        process_pause: ProcessPause,
        generations: Generations,
    ) -> None:
        self._writes = writes
        self._checkpoints = checkpoints
        self._process_pause = process_pause
        self._generations = generations
        self._volume = volume
        #: The first commit after the start is durable. From then on, a sole survivor resumes as
        #: soon as it has revalidated its peers.
        self._opened = False
        self._step: Callable[[], None] | None = None
        self._number = 0
        #: Counts finished procedures, so that `_during` can ignore their late callbacks.
        self._ended = 0
        self._evidence, self._request = quoted(), PromoteRequest()
        #: Whether that promotion goes back to the last whole image.
        self._restores_image = False
        #: The command number of a clean stop that waits for the current procedure, or 0.
        self._leave_number = 0
        self._resume_after_stop = False
        self.handover = Handover(volume, generations, self.fail_task)
        self._asked: Peer | None = None
        self._ask_number = 0
        self._granted: Callable[[], None] | None = None
        #: Handles LEAVE_STORED for the full comparison in progress.
        self._on_comparison_stored: Callable[[Peer], None] | None = None

    def on_opened(self) -> None:
        """Record that the first commit after the start is durable."""
        self._opened = True

    def poll(self) -> None:
        """Retry the waiting step, then any pending resume or clean stop. Called once per turn."""
        if self._step is not None:
            self._step()
        waits = self._volume.resume_pending and self._opened and not self._volume.is_changing_role
        if waits and revalidation.may_resume_alone(self._volume) and self._has_no_successor():
            self._resumed()
        self.handover.poll()
        if self._leave_number and self._volume.role_task is None:
            number, self._leave_number = self._leave_number, 0
            self.leave(number, resume=self._resume_after_stop)

    # Promotion.

    def promote(self, number: int, request: PromoteRequest) -> None:
        """Start a promotion. The result is a verdict under the command's `number`."""
        volume = self._volume
        if volume.is_primary and not volume.is_changing_role:
            volume.answer(number, granted(volume.reason("already-primary")))
            return
        evidence = judge(volume, request)
        if not evidence.verdict.ok:
            volume.answer(number, evidence.verdict)
            return
        if evidence.needs_record:
            volume.contact.vouches.grant_needed_s = volume.now
            volume.contact.vouches.grant_needed_by = "" if number else request.by
            volume.answer(number, refused("PROMOTE_UNRECORDED", promotion.why_grant_waits(volume)))
            return
        self._number = number
        origin, permit = _origin(request), evidence.verdict.reason
        self._evidence, self._request = evidence.verdict.cause, request
        if request.lose_data:
            for peer in volume.peers.values():
                peer.drop("an operator promotes this replica as it is")
        self._granted = lambda: self._start_promotion(origin, permit, evidence.ask)
        if evidence.ask is not None:
            self._ask(evidence.ask, resume=False)
        else:
            self._granted()

    def take_over(self, number: int, permit: Reason) -> None:
        """Become primary without the peer, which the arbiter has just ruled out.

        `number` is that of the command that asked for it, or 0.
        """
        volume = self._volume
        assert takeover_refusal(volume) is None, "bar rule: a claim lifts no bar"
        self._number, self._evidence, self._request = number, permit, PromoteRequest()
        self._start_promotion(Origin.ALONE, permit.why, None)

    def serve_as_two_of_three(self, permit: Reason) -> None:
        """Become primary without the peer, which the arbiter and the follower have ruled out."""
        assert promotion.two_of_three_refusal(self._volume) is None, "bar rule: it may not claim"
        self._number = 0
        self._evidence = permit
        self._request = PromoteRequest()
        self._start_promotion(Origin.ALONE, permit.why, None)

    def _ask(self, peer: Peer, *, resume: bool) -> None:
        self._begin(Task.ASKING)
        self._asked = peer
        self._ask_number += 1
        peer.live.await_agreement(self._volume.now)
        generation = self._volume.commits.stored.generation.id
        peer.send_control(
            Type.PROMOTE_ASK,
            {"number": self._ask_number, "generation": generation, "resume": resume},
        )

    def on_ask(self, peer: Peer, fields: Fields) -> None:
        """Handle PROMOTE_ASK: agree to the peer's promotion, or reply with an objection.

        This node agrees only if it is not primary and does not win a race for the role. It stores
        that it is not primary before it sends the agreement.
        """
        number = fields.number("number")
        if (objection := self._objection(peer, fields.number("generation"))) is not None:
            no = {"number": number, "agree": False, "reason": objection.why}
            peer.send_control(Type.PROMOTE_ANSWER, no)
            return
        volume = self._volume
        if volume.role_task is Task.ASKING:
            self._refuse_own(peer.reason("lost-the-race"))
        volume.agree_to_promotion(None if fields.flag("resume") else peer)
        volume.give_up_stored_role()
        yes = {"number": number, "agree": True, "reason": ""}
        agree = peer.on_this_connection(lambda: peer.send_control(Type.PROMOTE_ANSWER, yes))
        volume.commits.when_stored(volume.record, agree)

    def _objection(self, peer: Peer, generation_id: int) -> Reason | None:
        volume = self._volume
        if volume.is_primary:
            return volume.reason("objects-as-primary")
        if peer.phase not in (Phase.ESTABLISHED, Phase.TARGET):
            return volume.reason("objects-in-handshake")
        if volume.role_task is Task.ASKING and volume.record.node_id < peer.node_id:
            return volume.reason("objects-as-candidate")
        if volume.is_handing_over or volume.role_task in (Task.PROMOTING, Task.DEMOTING):
            assert volume.role_task is not None
            return volume.reason("objects-as-busy", task=volume.role_task.value)
        # Skip this check on a resync target. It cannot serve, whatever its generation, and a new
        # replica has no generation at all.
        stored_id = volume.commits.generation_id
        if peer.phase is Phase.ESTABLISHED and stored_id != generation_id:
            return volume.reason("objects-to-generation")
        if revalidation.awaits_record(volume):
            return volume.reason("record-awaited")
        # On a side that was serving, an objection would leave a switch without any primary.
        if succession.is_returning(volume) and (bar := succession.refusal(volume)) is not None:
            return bar.cause
        return None

    def on_answer(self, peer: Peer, fields: Fields) -> None:
        """Handle PROMOTE_ANSWER: continue the promotion or resume, or report the peer's refusal."""
        agree, reason = fields.flag("agree"), fields.text("reason")
        number = fields.number("number")
        if not 0 < number <= self._ask_number:
            raise PeerError("PROMOTE_ANSWER: nothing was asked")
        if number == self._ask_number:
            peer.live.on_answered()
        if self._volume.role_task is not Task.ASKING or number != self._ask_number:
            # This node has since withdrawn its request in favour of the peer's.
            if agree:
                peer.drop("it agreed to a question that was withdrawn")
            return
        if not agree:
            self._refuse_own(quoted(reason))
            return
        if (bar := succession.refusal(self._volume)) is not None:
            self._refuse_own(bar.cause)
            peer.drop("it agreed to a question that was withdrawn")
            return
        assert self._granted is not None
        self._granted()

    def _refuse_own(self, objection: Reason) -> None:
        volume, number, self._number = self._volume, self._number, 0
        self._end()
        if number:
            cause = volume.reason("not-agreed", objection=objection, advice=after_objection(volume))
            volume.answer(number, refused("PROMOTE_PEER_REFUSED", cause))

    def _start_promotion(self, origin: Origin, permit: str, asked: Peer | None) -> None:
        volume = self._volume
        self._begin(Task.PROMOTING)
        joining = any(peer.phase is Phase.JOINING for peer in volume.peers.values())
        if volume.is_changing_generation or joining:
            self._step = lambda: self._start_promotion(origin, permit, asked)
            return
        self._step = None
        restores = volume.record.inconsistent and not self._request.accept_half_copied
        self._restores_image = restores
        image_id = volume.hooks.image_id() if restores else 0
        if restores and not image_id:
            self.fail_task("its image from before the resync was deleted")
            return
        self._generations.promote(origin, permit, self._during(self._promoted), asked, image_id)

    def _promoted(self) -> None:
        if (rival := _member_that_may_take_over(self._volume)) is not None:
            self._give_up_promotion(rival)
            return
        number, self._number = self._number, 0
        self._volume.cancel_resume()
        self._end()
        _emit_promoted(self._volume, self._request, self._evidence)
        # The write that found this disk full came from the former primary. No client of this node
        # waits for it.
        self._volume.clear_full()
        self._become_primary()
        if number:
            cause = self._evidence
            if self._restores_image:
                cause = self._volume.reason("promoted-to-image", evidence=cause)
            self._volume.answer(number, granted(cause))

    def _give_up_promotion(self, rival: Peer) -> None:
        """Fail a stored promotion. If the member is really gone, this node takes over instead."""
        volume = self._volume
        reason = f"{rival.name} fell silent during the promotion, and may have taken over"
        volume.note("warning", reason)
        self.fail_task(reason)
        volume.give_up_stored_role()
        volume.commits.request()
        rival.drop(reason)

    # Resuming after a restart.

    def try_resume(self, peer: Peer) -> None:
        """Resume as primary in the same generation, if a resume is pending and safe.

        An established peer must agree first, since it may have been promoted meanwhile. If this
        node is alone in its in-sync set and is the peer's resync source, it resumes at once. It
        does not wait for a long resync of an inconsistent member, but is promoted without it. If it
        was that member itself, it has given up its stored role, and is promoted anew.
        """
        if (
            not self._volume.resume_pending
            or self._volume.is_changing_role
            or self._volume.is_primary
        ):
            return
        if peer.is_extra or not self._has_no_successor():
            return
        if peer.phase is Phase.ESTABLISHED and not self._volume.record.is_primary:
            if judge(self._volume, _RESUMING).verdict.ok:
                self.promote(0, _RESUMING)
        elif peer.phase is Phase.ESTABLISHED:
            self._granted = self._resumed
            self._ask(peer, resume=True)
        elif peer.phase is Phase.SOURCE and self._volume.record.alone:
            self._resumed()
        elif recovery.is_long_resync(peer) and judge(self._volume, _RESUMING).verdict.ok:
            self.promote(0, _RESUMING)

    def review_return(self, peer: Peer) -> None:
        """Under the successor rule: note a primary on this side, and retry or give up a resume."""
        volume = self._volume
        if volume.is_primary or (peer.phase in AGREED and peer.status.role == "primary"):
            volume.contact.has_seen_primary = True
        if not volume.resume_pending or volume.is_changing_role:
            return
        if revalidation.awaits_outsider(volume):
            return
        if succession.refusal(volume) is not None:
            # Clients and services would otherwise wait for a resume that does not come.
            volume.give_up_stored_role()
            volume.commits.request()
        elif peer.phase in (Phase.ESTABLISHED, Phase.SOURCE):
            self.try_resume(peer)

    def _has_no_successor(self) -> bool:
        volume = self._volume
        return not revalidation.awaits_outsider(volume) and succession.refusal(volume) is None

    def _resumed(self) -> None:
        self._volume.cancel_resume()
        self._end()
        self._volume.emit("RESUMED")
        self._volume.intents.connection_ended()
        self._become_primary()

    # Demotion.

    def demote(self, number: int, *, drop_clients: bool) -> None:
        """Start a demotion. The result is a verdict under the command's `number`.

        The steps: drain writes, flush, wait until the established members have confirmed the
        current generation, then store that this node is no longer primary.
        """
        volume = self._volume
        if not volume.is_primary and volume.role_task is None:
            volume.give_up_stored_role()
            verdict = granted(volume.reason("was-not-primary"))
            volume.commits.request(lambda: volume.answer(number, verdict))
            return
        if volume.is_changing_role or (volume.full and volume.is_changing_generation):
            volume.answer(number, refused("VOLUME_BUSY", volume.reason("changing")))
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
        self.step_down("it is demoted while writes wait for free space on its disk")
        verdict = granted(volume.reason("demoted-while-full"))
        volume.commits.request(lambda: volume.answer(number, verdict))

    def _begin_demotion(self, task: Task, drop_clients: bool, then: Callable[[], None]) -> None:
        volume = self._volume
        self._begin(task)
        self._writes.freezes.freeze("demoting")
        if drop_clients:
            volume.outbox.abandon_clients = True
            self._writes.replies.suppress()
        for peer in volume.peers.values():
            if peer.phase is Phase.HANDSHAKE:
                peer.drop("demotion does not wait for a handshake")
        self._step = lambda: self._demotion_drained(then)

    def _demotion_drained(self, then: Callable[[], None]) -> None:
        if self._volume.is_changing_generation:
            return
        if self._volume.full and self._volume.role_task is Task.DEMOTING:
            number, self._number = self._number, 0
            self._demote_without_draining(number)
        elif self._writes.drained:
            self._step = None
            flushed = self._during(lambda: self._demotion_flushed(then))
            self._writes.barrier(Waiter.ROLE, flushed)

    def _demotion_flushed(self, then: Callable[[], None]) -> None:
        self._step = lambda: self._demotion_confirmed(then)

    def _demotion_confirmed(self, then: Callable[[], None]) -> None:
        volume = self._volume
        waiting = [s for s in volume.established_members() if not s.confirmed]
        if waiting or volume.is_changing_generation:
            return
        self._step = None
        self._checkpoints.clear_all()
        volume.change_record(volume.record.become_secondary())
        volume.commits.request(self._during(lambda: self._stepped_down(then)), with_maps=True)

    def _stepped_down(self, then: Callable[[], None]) -> None:
        volume = self._volume
        self._become_secondary()
        # Requests that arrived after the drain had no effect. Drop them without a reply.
        volume.outbox.abandon_clients = True
        self._writes.drop_held()
        self._writes.replies.allow()
        self._writes.freezes.thaw("demoting")
        then()

    def _demoted(self) -> None:
        number, self._number = self._number, 0
        self._end()
        self._volume.answer(number, granted(self._volume.reason("demoted")))

    def step_down(self, reason: str) -> None:
        """Become secondary at once and drop all peers. Writes in flight never get a reply."""
        volume = self._volume
        volume.emit("STEPPED_DOWN", reason=reason)
        self.fail_task(reason)
        volume.outbox.abandon_clients = True
        self._writes.abandon()
        self._become_secondary()
        self._writes.freezes.thaw("demoting")
        volume.change_record(volume.record.become_secondary())
        volume.cancel_resume()
        volume.commits.request(with_maps=True)
        for peer in volume.peers.values():
            # No need to wait for the commit: the next HELLO waits until all of this is stored.
            peer.drop(reason)

    def withdraw(self, send_grant: Callable[[], None]) -> None:
        """Step down, and give the peer a promotion grant before any of that is stored.

        A demotion that waits for the disk succeeds with this.
        """
        volume, number, self._number = self._volume, self._number, 0
        self.step_down("its disk is unfit, and its peer is to serve")
        volume.change_record(volume.record.give_grant(outdated=False))
        send_grant()
        volume.answer(number, granted(volume.reason("withdrawn")))

    # Handover at a clean stop.

    def leave(self, number: int, *, resume: bool) -> None:
        """Hand over to the peer, so that it can be promoted without a confirmation.

        With `resume`, a primary asks for its role again at the next start.
        """
        volume = self._volume
        self._resume_after_stop = resume
        if volume.role_task is Task.COMPARING:
            self.fail_task(f"{volume.node} is being stopped")
        if volume.role_task is not None:
            self._leave_number = number
            return
        self._number = number
        if volume.is_primary and volume.full:
            # Writes cannot drain to a full disk. The volume record still says primary, so this node
            # resumes at the next start.
            volume.answer(number, granted())
            self._number = 0
        elif volume.is_primary and not volume.failed:
            self._begin_demotion(Task.LEAVING, True, self._demoted_for_stop)
        elif volume.failed:
            volume.commits.request(self._left)
        else:
            self._begin(Task.LEAVING)
            volume.syncs.request(self._during(self._hand_over))

    def _demoted_for_stop(self) -> None:
        # Nothing resumes before the stop, since the task stays LEAVING. Whatever cancels a pending
        # resume after a start (a newer generation, a failed disk) cancels this one too.
        if self._resume_after_stop:
            self._volume.request_resume()
        else:
            self._volume.cancel_resume()
        self._hand_over()

    def _hand_over(self) -> None:
        volume = self._volume
        members = volume.established_members()
        if not members or volume.failed or volume.record.holds_release:
            self._left()
            return
        peer, since_s = members[0], volume.now
        if peer.terms.shares_arbiter and volume.arbiter_id != PACEMAKER:
            peer.ping()
            self._step = lambda: self._await_sign_of_life(peer, since_s)
        else:
            self._hand_over_to(peer)

    def _await_sign_of_life(self, peer: Peer, since_s: float) -> None:
        """Hand over only to a peer that lives. A LEAVE to a dead one would bar the takeover."""
        volume = self._volume
        if not peer.is_established or volume.record.holds_release:
            self._left()
        elif peer.live.received_s > since_s:
            self._hand_over_to(peer)
        elif volume.now > since_s + volume.lease.length_s:
            self._left()

    def _hand_over_to(self, peer: Peer) -> None:
        self._step = lambda: self._await_left(peer)
        self.send_leave(peer, compares=False)

    def send_leave(self, peer: Peer, *, compares: bool) -> None:
        """Store that this node will not be promoted without contact, then send LEAVE.

        `compares` is true if the reason is a full comparison of this replica rather than a stop.
        """
        volume = self._volume
        volume.is_handing_over |= compares
        behind_primary = peer.status.role == "primary"
        volume.change_record(volume.record.give_grant(outdated=behind_primary))
        body = {"outdated": behind_primary, "compares": compares}
        if volume.resume_pending and volume.arbiter_id:
            body["resumes"] = True
        leave = peer.on_this_connection(lambda: peer.send_control(Type.LEAVE, body))
        volume.commits.request(leave)

    def _await_left(self, peer: Peer) -> None:
        if not peer.connected:
            self._left()

    def on_leave_stored(self, peer: Peer) -> None:
        """Handle LEAVE_STORED: the peer stored the promotion grant, or continues without us."""
        if self._volume.failed:
            peer.drop("the local replica failed")
        elif self._volume.role_task is Task.LEAVING:
            self._left()
        elif self._on_comparison_stored is not None and self._volume.is_handing_over:
            self._on_comparison_stored(peer)
        else:
            raise PeerError("LEAVE_STORED: this node is not handing over")

    def _left(self) -> None:
        number, self._number = self._number, 0
        self._step = None
        if number:
            self._volume.answer(number, granted())

    # Full comparison of this replica (see `FullResync`).

    def begin_full_resync(
        self, number: int, poll: Callable[[], None], on_leave_stored: Callable[[Peer], None]
    ) -> None:
        """Start a full comparison: hand over to the peer, then mark this replica inconsistent.

        This node must be a secondary with no procedure in progress. `poll` runs once a turn until
        `end_full_resync`.
        """
        assert not self._volume.is_changing_role and not self._volume.is_primary
        self._begin(Task.COMPARING)
        self._number = number
        self._on_comparison_stored = on_leave_stored
        self._step = poll

    def end_full_resync(self) -> int:
        """End the comparison procedure, whatever its outcome, and return its command number."""
        number, self._number = self._number, 0
        self._end()
        return number

    # Shared.

    def _begin(self, task: Task) -> None:
        """Begin a procedure. Only a promotion has two stages, and may retry the second."""
        volume = self._volume
        goes_on = task is Task.PROMOTING and volume.role_task in (Task.ASKING, Task.PROMOTING)
        assert volume.role_task is None or goes_on, "one role change runs at a time"
        volume.role_task, volume.is_handing_over = task, task is Task.LEAVING

    def _become_primary(self) -> None:
        """Switch to the primary role. The role and its generation must already be stored."""
        volume = self._volume
        assert volume.commits.stored.is_primary and not volume.is_primary
        assert volume.commits.stored.generation.primary == volume.record.node_id
        volume.set_role(Role.PRIMARY)
        volume.emit("ROLE_PRIMARY")
        self._writes.freezes.release_held()
        volume.send_status()
        self._process_pause.became_primary()

    def _become_secondary(self) -> None:
        """Switch to the secondary role. Only a forced step-down does so before storing it."""
        volume = self._volume
        if volume.third is not None:
            volume.third.drop("this node is no longer primary")
        volume.set_role(Role.SECONDARY)
        self._process_pause.end_revalidation()
        self._checkpoints.abort()
        volume.intents.connection_ended()
        volume.emit("ROLE_SECONDARY")
        volume.send_status()

    def connection_ended(self, peer: Peer) -> None:
        """Forget any agreement with this peer, and fail a promotion that waits for its reply."""
        self._volume.end_agreement(peer)
        if self._volume.role_task is Task.ASKING and self._asked is peer:
            self._refuse_own(peer.reason("broke-while-asked"))

    def disk_failed(self) -> None:
        """Abort the current procedure and cancel a pending resume after a local disk failure."""
        self._volume.cancel_resume()
        self.fail_task("the local replica failed")
        if self._volume.third is not None:
            self._volume.third.drop("the local replica failed")

    def fail_task(self, reason: str) -> None:
        """Abort the current procedure and fail its command. A clean stop still reports success."""
        number, self._number = self._number, 0
        leaving = self._volume.role_task is Task.LEAVING
        self._end()
        self._volume.agree_to_promotion(None)
        if number:
            verdict = granted() if leaving else refused("VOLUME_BUSY", reason)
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
        self._volume.role_task, self._volume.is_handing_over = None, False
        self._step = None
        self._asked = None
        self._granted = None
        self._on_comparison_stored = None


def _member_that_may_take_over(volume: VolumeState) -> Peer | None:
    """Return a member that has been out of touch for so long that it may have claimed the volume.

    Without the lease, this node would answer no request. But as a primary it would start its
    services, and take their addresses from the node that serves.
    """
    if volume.arbiter_id == PACEMAKER or not volume.lease.reads_wait:
        return None
    for peer in volume.members():
        is_out_of_touch = peer.phase not in AGREED or volume.now > peer.promise_ends_s
        if peer.terms.shares_arbiter and is_out_of_touch:
            return peer
    return None


def _origin(request: PromoteRequest) -> Origin:
    if request.lose_data:
        return Origin.DATA_LOST
    return Origin.PEER_DEAD if request.peer_dead else Origin.PROMOTED


def _emit_promoted(volume: VolumeState, request: PromoteRequest, evidence: Reason) -> None:
    """Emit PROMOTED for a stored promotion, with its evidence and the operator who ran it."""
    if request is _RESUMING:
        volume.emit("RESUMED")
        return
    fields: dict[str, Any] = {
        "evidence": evidence.why,
        "generation": volume.record.generation.counter,
        "by": request.by,
    }
    if request.peer_dead:
        fields["peer_dead"] = request.peer_dead
        dead = [volume.record.peer(name) for name in request.peer_dead.split(",")]
        fields["contact_lost_s"] = max(known.contact_lost_s for known in dead) or None
    if request.lose_data:
        fields["lose_data"] = True
        fields["accept_half_copied"] = request.accept_half_copied
    is_takeover = evidence.name == "takes-over"
    told = volume.reason("took-over" if is_takeover else "PROMOTED", evidence=evidence)
    volume.emit("PROMOTED", told, **fields)
