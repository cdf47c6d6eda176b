"""The planned switch of a volume and its services to the other node.

The primary leads it, wherever the command was given:

1. It checks its clients, and calls `check` on the peer. A refusal here has changed nothing.
2. It stops its services, calls `check` again, and demotes.
3. It calls `take`. The peer promotes and starts its services. If they fail, the peer demotes.
4. After a failure in step 2 or 3, it promotes and starts its services again.

A secondary calls `give` to ask the primary for this. Every role change is a plain `promote` or
`demote`, so no lost or late call can make two primaries.

With three replicas, a switch to the follower's node begins with an exchange, which makes that node
the secondary. If the switch then fails, a second exchange restores the former secondary.

If the primary's disk is stuck or full, also only from the middle of step 2, it cuts its device off
instead of syncing it. Its demotion is then a withdrawal, which ends the connection and all calls.
The peer promotes itself, and each side reads the outcome from its own status.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable, Iterator
from typing import Annotated, Final

from repl.api.commands import Demote, Exchange, Promote
from repl.api.declaration import Command, PeerCommand
from repl.api.replicas import are_all_in_sync, third_of
from repl.api.schema import ProblemStatus, VolumeStatus
from repl.api.status import clients_that_hold, is_withheld
from repl.api.usage import dropping
from repl.attach.drivers.driver import CLIENTS
from repl.core.model.fitness import DISK_FULL, DISK_STUCK, DISK_UNFIT
from repl.messages import errors
from repl.messages.errors import NoSuchThing, Refused, ReplError, TimedOut
from repl.messages.steps import Advice, Step, Steps
from repl.node.ipc import Message
from repl.node.supervisor.attachment_status import attachment_of
from repl.node.supervisor.remote.peer_calls import PeerCalls, PeerHandlers
from repl.node.supervisor.services.group import WAITING
from repl.node.supervisor.services.kinds.service import then_repeat
from repl.node.supervisor.services.local_device import sync_device
from repl.node.supervisor.services.runner import Runner
from repl.node.supervisor.services.site import Site
from repl.node.supervisor.services.states import State, StopReason
from repl.node.supervisor.workers.worker_process import WorkerProcess
from repl.node.tasks import Tasks

#: How long the worker may take to notice that the client of a stopped service has gone.
CLIENT_LEAVES_S: Final = 3.0
CLIENT_PAUSE_S: Final = 0.02
#: How long the peer of a withdrawn node may take to promote itself.
SUCCESSION_S: Final = 30.0
#: How long after a broken call the status may take to show that the primary has withdrawn.
NEWS_S: Final = 2.0
#: The pause between attempts to take the role again, after a switch that has left no primary.
RETURN_PAUSE_S: Final = 2.0
#: How long a switch waits for the former secondary to join as the follower, after an exchange.
REJOIN_S: Final = 10.0
_LOCAL_CLIENT: Final = re.compile(r"unix pid (\d+)")


class CheckSwitch(PeerCommand, verb="check"):
    """Refuse if this node could not take the volume now."""


class GiveVolume(PeerCommand, verb="give", result="unformatted unsynced"):
    """Hand the volume to the calling secondary."""

    drop_clients: Annotated[bool, "true to disconnect the clients that hold the volume"] = False
    by: Annotated[str, "who has asked for the switch"] = ""


class TakeVolume(PeerCommand, verb="take", result="unformatted"):
    """Become primary, and start the services."""

    by: Annotated[str, "who has asked for the switch"] = ""
    or_back: Annotated[bool, "true to demote again if the services fail"] = False
    is_synced: Annotated[bool, "true if the former primary has cut no device off"] = False


class Switch:
    """Both sides of a switch on this node. `peer` is "" for a volume without one."""

    def __init__(
        self, site: Site, peer: str, worker: WorkerProcess, runner: Runner, calls: PeerCalls
    ) -> None:
        #: This node is changing its role for a switch or a demotion.
        self.is_busy = False
        self._site = site
        self._volume = site.volume
        self.peer = peer
        self._worker = worker
        self._runner = runner
        self._calls = calls
        self._emit = site.emit
        #: Why the running switch has cut the device off; "" if it has not.
        self._why_cut_off = ""
        #: How often this node was promoted after its peer had stepped back with all writes synced.
        self._synced_takes = 0
        self._returning = Tasks()

    async def close(self) -> None:
        await self._returning.close()

    @property
    def waits_for_thin_disk(self) -> bool:
        return _waits_for_thin_disk(self._worker.last_volume(), self._site.node)

    def peer_handlers(self) -> PeerHandlers:
        return {CheckSwitch: self._on_check, GiveVolume: self._on_give, TakeVolume: self._on_take}

    async def run(self, to: str | None, drop_clients: bool, by: str) -> Message:
        """Make `to` the primary, and return the command's result. Raises ReplError.

        Without `to`, that is the node which is not primary now. If neither is, it is this node.
        """
        node = self._site.node
        synced_takes = self._synced_takes
        status = await self._status()
        primary, third = status["export"]["primary"], third_of(status)
        to = to or (self.peer if primary == node else node)
        if not to:
            why, advice = "it has no peer", f"replctl status {self._volume}"
            raise NoSuchThing(f"Cannot switch {self._volume}.", why, advice, code="NO_SUCH_PEER")
        if to == primary:
            self.check_idle()
            result: Message = {}
        elif primary == node and third is not None and to == third["name"]:
            result = await self._give_to_follower(to, drop_clients, by)
        elif to not in (node, self.peer):
            what, why = f"Cannot switch {self._volume} to {to}.", "its replicas have just changed"
            raise Refused(what, why, f"replctl status {self._volume}", code="VOLUME_BUSY")
        elif primary == node:
            result = await self.give(drop_clients, by)
        elif primary is not None:
            command = GiveVolume(drop_clients=drop_clients, by=by)
            result = await self._ask_for_volume(command, synced_takes)
        elif to == node:
            result = await self._take(by, or_back=False)
        else:
            result = await self._calls.run(TakeVolume(by=by))
        return {
            "primary": to,
            "former_primary": primary,
            "switched": to != primary,
            "unformatted": result.get("unformatted") is True,
            "warnings": [self._loss_warning(primary)] if result.get("unsynced") is True else [],
        }

    def _loss_warning(self, former: str | None) -> str:
        return (
            f"The disk of {former} is unfit, so writes that were not synced there are lost, as in "
            f"a failover. See the services on the new primary:  replctl status {self._volume}"
        )

    async def demote(self, by: str) -> Message:
        """Stop the services and demote. Raises ReplError, with the services started again."""
        with self.exclusive():
            status = await self._status()
            if not await self._foreign_clients(status):
                return await self._step_back(False, by, is_switch=False)
            # The worker words the refusal.
            return await self._request(Demote(by=by))

    # The primary's side.

    async def _on_give(self, command: GiveVolume) -> Message:
        """Handle the secondary's request for the volume."""
        return await self.give(command.drop_clients, self._giver(command))

    async def give(self, drop_clients: bool, by: str, *, or_back: bool = True) -> Message:
        """Hand the volume to the peer. Raises ReplError.

        or_back: take the volume back if the peer's services fail.
        """
        with self.exclusive():
            return await self._give(drop_clients, by, or_back, f"replctl switch {self._volume}")

    async def _give(self, drop_clients: bool, by: str, or_back: bool, command: str) -> Message:
        """Do the work of `give`. `command` is what an operator types to repeat it."""
        volume, node, peer = self._volume, self._site.node, self.peer
        await self._check_movable(peer, drop_clients, command)
        await self._check_peer()
        self._emit("SWITCH_STARTED", f"{by} moves {volume} to {peer}", peer=peer, by=by)
        try:
            result = await self._pass_on(drop_clients, by, or_back)
        except ReplError as error:
            outcome = await self._go_back(by)
            why = f"{error.what.rstrip('.')}: {error.why} [{error.code}]"
            self._emit("SWITCH_FAILED", f"{why}; {outcome}", peer=peer, error=error.code)
            what = f"The switch of {volume} to {peer} failed; {outcome}."
            advice = error.advice or f"replctl status {volume}"
            if error.code == "SERVICE_FAILED":
                advice = then_repeat(error, command)
            raise ReplError(what, why, advice, code="SWITCH_FAILED") from None
        self._emit("SWITCHED", f"{volume} has moved from {node} to {peer}", peer=peer, by=by)
        return {key: result.get(key) is True for key in ("unformatted", "unsynced")}

    async def _give_to_follower(self, follower: str, drop_clients: bool, by: str) -> Message:
        """Make the follower the secondary, and hand the volume to it. Raises ReplError."""
        command = f"replctl switch {self._volume} --to {follower}"
        secondary = self.peer
        with self.exclusive():
            if (sick := self._own_sickness(await self._status())) is not None:
                # An exchange stores a generation here, which that disk cannot do.
                raise Refused(
                    f"Cannot switch {self._volume} to {follower}.",
                    f"only the secondary can take over from an unfit disk, and {sick['why']}",
                    f"replctl switch {self._volume} --to {secondary}",
                    code="VOLUME_BUSY",
                )
            await self._check_movable(follower, drop_clients, command)
            await self._request(Exchange(node=follower))
            try:
                # The switch works without the third replica, but the volume would have only two.
                await self._reaches(are_all_in_sync, REJOIN_S)
                return await self._give(drop_clients, by, True, command)
            except ReplError:
                # Otherwise the next failover would go to the node that has just failed.
                with contextlib.suppress(ReplError):
                    await self._request(Exchange(node=secondary))
                raise

    async def make_secondary(self, follower: str) -> None:
        """Exchange the secondary and the follower. Raises ReplError."""
        with self.exclusive():
            await self._request(Exchange(node=follower))

    async def _pass_on(self, drop_clients: bool, by: str, or_back: bool) -> Message:
        """Step back, and return when the peer serves. Raises ReplError."""
        is_lossless = not drop_clients and self.waits_for_thin_disk
        try:
            with self._watching_disk(drop_clients):
                demoted = await self._step_back(drop_clients, by, is_switch=True)
            if not demoted.get("withdrew"):
                take = TakeVolume(by=by, or_back=or_back, is_synced=not self._why_cut_off)
                result = await self._calls.run(take)
                return result | {"unsynced": bool(self._why_cut_off)}
        except ReplError:
            # With an engine, the core may have withdrawn by itself meanwhile.
            if not _has_withdrawn(await self._worker.await_volume()):
                raise
        if not await self._reaches(lambda s: s["export"]["primary"] == self.peer, SUCCESSION_S):
            raise TimedOut(
                f"{self.peer} has not taken {self._volume} over within {SUCCESSION_S:g} s.",
                f"{self._site.node} has stepped down without its disk",
                Step(command=f"replctl status {self._volume}", node=self.peer),
            )
        return {"unsynced": not is_lossless or bool(self._why_cut_off)}

    @contextlib.contextmanager
    def _watching_disk(self, drop_clients: bool) -> Iterator[None]:
        """Cut the device off as soon as the disk is stuck or full, so that no stop waits for it.

        On a full disk that is over-committed, only `drop_clients` allows that.
        """

        def on_status() -> None:
            if not drop_clients and self.waits_for_thin_disk:
                return
            if not self._why_cut_off and (sick := self._own_sickness(self._worker.last_volume())):
                self._why_cut_off = sick["why"]
                if (found := attachment_of(self._site.run, self._volume)) is not None:
                    text = f"{found['device']} is cut off without a sync: {sick['why']}"
                    self._emit("DEVICE_NOT_SYNCED", text, device=found["device"])
                self._runner.cut_off()

        self._worker.watchers.append(on_status)
        try:
            on_status()
            yield
        finally:
            self._worker.watchers.remove(on_status)

    def _own_sickness(self, status: VolumeStatus) -> ProblemStatus | None:
        return _ailment(status, self._site.node, frozenset({DISK_STUCK, DISK_FULL}))

    async def _check_peer(self) -> None:
        """Raise ReplError unless the peer would take the volume."""
        status = await self._status()
        # A stuck primary refuses the connection that a call needs. The core has judged the HELLO.
        if is_peer_in_sync(status) or not _can_hand_over(status):
            await self._calls.run(CheckSwitch())

    async def check_giving(self, drop_clients: bool, command: str) -> None:
        """Raise Refused if this node could not give the volume up. `command` would repeat that."""
        await self._check_movable(self.peer, drop_clients, command)

    async def _check_movable(self, to: str, drop_clients: bool, command: str) -> None:
        volume, node, status = self._volume, self._site.node, await self._status()
        what = f"Cannot switch {volume} to {to}."
        advice: Steps = f"replctl status {volume}"
        if status["role"] != "primary":
            raise Refused(what, f"{node} is no longer primary", advice, code="NOT_PRIMARY")
        _refuse_unfit(status, to)
        if not (is_peer_in_sync(status) or _can_hand_over(status)):
            advice = f"replctl wait {volume} --for in-sync"
            why = f"{self.peer} is not in sync"
            if (sick := self._own_sickness(status)) is not None:
                why += f", and {sick['why']}"
                advice = Advice.from_json(sick)
            raise Refused(what, why, advice, code="PEER_NOT_IN_SYNC")
        record = self._site.attachment()
        if record is not None and not drop_clients and _waits_for_thin_disk(status, node):
            why = f"{record.device} cannot be synced on {node}, whose disk is full"
            advice = Advice(
                Step("free space as this advises, and switch again", f"replctl status {volume}"),
                dropping(command),
            )
            raise Refused(what, why, advice, code="DEVICE_IN_USE")
        is_useless = self._runner.is_down or self._own_sickness(status) is not None
        for obstacle in self._runner.obstacles:
            if obstacle.code == WAITING and not is_useless:
                why = f"its services could not stop cleanly, because {obstacle.why}"
                raise Refused(what, why, obstacle.advice, code=WAITING)
        is_foreign = record is not None and not await self._is_of_service(record.guardian.pid)
        if record is not None and is_foreign and not (is_useless and drop_clients):
            raise self._device_in_use(to, record.device, command if is_useless else "")
        if not drop_clients and (clients := await self._foreign_clients(status)):
            raise Refused(
                what,
                f"NBD clients hold it on {node}: {', '.join(clients[:8])}",
                Advice("stop them, and run the command again", dropping(command)),
                code="DEMOTE_CLIENTS",
            )

    def _device_in_use(self, to: str, device: str, command: str = "") -> Refused:
        """Return the refusal. `command` is given if `--drop-clients` would let it go on."""
        volume, node = self._volume, self._site.node
        advice: Steps = Advice(
            Step(command="replctl umount DIR", node=node),
            Step("if it is not mounted", f"replctl detach {volume}", node=node),
        )
        if command:
            advice = Advice(
                Step(
                    f"unmount and detach it on {node} once its disk works, and switch again",
                    node=node,
                ),
                dropping(command),
            )
        return Refused(
            f"Cannot switch {volume} to {to}.",
            f"it is attached on {node} as {device}, and no service in `start` removes that device",
            advice,
            code="DEVICE_IN_USE",
        )

    async def _foreign_clients(self, status: VolumeStatus) -> list[str]:
        """Return the NBD clients that will prevent a demotion once the services have stopped."""
        foreign, names = [], clients_that_hold(status)
        for name in names:
            local = _LOCAL_CLIENT.match(name)
            if local is None or not await self._is_of_service(int(local[1])):
                foreign.append(name)
        record = self._site.attachment()
        is_over_tcp = record is not None and not any(map(_LOCAL_CLIENT.match, names))
        if record is not None and is_over_tcp and await self._is_of_service(record.guardian.pid):
            # Without an NBD socket, the device's connections cannot be told from others.
            return foreign[CLIENTS.get(record.way, 1) :]
        return foreign

    async def _is_of_service(self, pid: int) -> bool:
        started = [
            s for s in self._runner.services if self._runner.state_of(s) is not State.STOPPED
        ]
        return any([await service.has_client(pid) for service in started])

    async def _step_back(self, drop_clients: bool, by: str, *, is_switch: bool) -> Message:
        """Stop the services and demote. After a failure they start again, if still primary."""
        had_services, is_down = self._runner.has_started, is_switch and self._runner.is_down
        try:
            try:
                await self._runner.stop(StopReason.DEMOTION, force=is_down)
            except ReplError:
                if not self._why_cut_off:  # else the service has lost its data, as in a failover
                    raise
            if had_services and is_switch:
                may_stay = self._why_cut_off or (is_down and drop_clients)
                if (record := self._site.attachment()) is not None and not may_stay:
                    raise self._device_in_use(self.peer, record.device)
                # The stop may have taken long. Without the peer, there is no way back after this.
                await self._check_peer()
            deadline_s = time.monotonic() + (CLIENT_LEAVES_S if had_services else 0)
            while not (drop_clients or self._why_cut_off) and time.monotonic() < deadline_s:
                if not clients_that_hold(await self._status()):
                    break
                await self._worker.changed(CLIENT_PAUSE_S)
            if drop_clients and not self._why_cut_off and self._site.attachment() is not None:
                with self._worker.instructions.limits_suspended():
                    await sync_device(self._site, await self._status())
            # The worker counts the client of a device until the disk has ended its requests.
            drop_clients |= bool(self._why_cut_off)
            return await self._request(
                Demote(drop_clients=drop_clients, by=by, hand_over=is_switch)
            )
        finally:
            self._runner.release(StopReason.DEMOTION)

    async def _return_when_possible(self, by: str) -> None:
        """Take the role again once the core allows it, unless a node becomes primary first."""
        while (status := self._worker.last_volume())["export"]["primary"] is None:
            if self._worker.why_stopped is not None:
                return
            if status["promotable"]["ok"] and not self._own_sickness(status):
                with contextlib.suppress(ReplError), self.exclusive():
                    await self._request(Promote(by=by))
            await self._reaches(lambda s: s["export"]["primary"] is not None, RETURN_PAUSE_S)

    async def _go_back(self, by: str) -> str:
        """Serve here again if the core allows it, now or later. Return the outcome in words."""
        node, why = self._site.node, "it has stepped down without its disk"
        if not _has_withdrawn(await self._worker.await_volume()):
            try:
                await self._request(Promote(by=by))
                why = ""
            except ReplError as error:
                why = error.why
        if why:
            if (await self._worker.await_volume())["export"]["primary"] == self.peer:
                return f"{self.peer} is primary, but its services may not be running"
            if not self._returning:
                self._returning.start(self._return_when_possible(by), f"take {self._volume} back")
            return f"{node} is not primary either ({why}), and takes the role back when it can"
        try:
            await self._runner.await_start()
        except ReplError as error:
            return f"{node} is primary, but {error.what.rstrip('.')}"
        return f"{node} is primary"

    # The secondary's side.

    async def _on_check(self, _command: CheckSwitch) -> Message:
        await self.check()
        return {}

    async def check(self) -> None:
        """Raise Refused if this node could not take the volume now."""
        self.check_idle()
        status = await self._worker.await_volume()
        _refuse_unfit(status, self._site.node)
        _refuse_replaced(status, self._site.node)
        if outdated := self._runner.outdated_list:
            what = f"Cannot switch {self._volume} to {self._site.node}."
            raise Refused(what, outdated.why, outdated.advice, code="SERVICE_UNAVAILABLE")
        if survivors := self._runner.survivors:
            node = self._site.node
            what = f"Cannot switch {self._volume} to {node}."
            why = f"{survivors[0].name} has not stopped there, and could overwrite newer data"
            step = Step("make its stop succeed, or reboot the node", node=node)
            raise Refused(what, why, step, code="SERVICE_UNAVAILABLE")
        if obstacles := await self._runner.check():
            error = obstacles[0]
            advice = error.advice.on(self._site.node)
            raise Refused(error.what, error.why, advice, code="SERVICE_UNAVAILABLE")

    async def _ask_for_volume(self, command: GiveVolume, synced_takes: int) -> Message:
        """Have the primary run the switch. If it withdraws or restarts, no reply comes.

        synced_takes: `_synced_takes` from before this node has seen that its peer is primary.
        """
        try:
            return await self._calls.run(command)
        except TimedOut:
            if not await self._reaches(_is_peer_withdrawn, NEWS_S):
                raise
            if not await self._reaches(lambda status: status["serving"], SUCCESSION_S):
                raise
        is_unformatted = False
        try:
            await self._runner.await_start()
        except ReplError as error:
            if error.code not in (WAITING, "UNFORMATTED"):
                raise
            is_unformatted = error.code == "UNFORMATTED"
        return {"unsynced": self._synced_takes == synced_takes, "unformatted": is_unformatted}

    async def _on_take(self, command: TakeVolume) -> Message:
        """Handle the peer's request that this node become primary."""
        by = self._giver(command)
        return await self._take(by, or_back=command.or_back, is_synced=command.is_synced)

    async def _take(self, by: str, *, or_back: bool, is_synced: bool = False) -> Message:
        """Promote, and wait for the services. With `or_back`, demote again if they fail."""
        with self.exclusive(), contextlib.ExitStack() as stack:
            self._worker.instructions.set_switching(True)
            stack.callback(self._worker.instructions.set_switching, False)
            await self._request(Promote(by=by))
            self._synced_takes += is_synced
            try:
                await self._runner.await_start()
            except ReplError as error:
                if error.code == "UNFORMATTED":
                    return {"unformatted": True}
                if error.code == WAITING:  # they would wait on the peer too
                    return {}
                if or_back and is_peer_in_sync(await self._status()):
                    with contextlib.suppress(ReplError):  # the peer finds this node still primary
                        await self._step_back(True, by, is_switch=False)
                raise
            status = await self._status()
            if not (status["serving"] or is_withheld(status)) or self._runner.holds:
                what = f"{self._site.node} was promoted, but has stopped serving {self._volume}."
                why = "its daemon is stopping, or another command has intervened"
                raise ReplError(what, why, f"replctl status {self._volume}", code="SWITCH_FAILED")
        return {}

    # Shared.

    def _giver(self, command: Command) -> str:
        """Return who gave the command that the peer passes on."""
        by = command.operator[:80]
        return by if " on " in by else f"{by} on {self.peer}"

    def check_idle(self) -> None:
        """Raise Refused while this node changes its role, or its daemon stops."""
        what, node = f"Cannot change the role of {self._volume} now.", self._site.node
        if StopReason.CLOSING in self._runner.holds:
            why = f"the daemon on {node} is stopping"
            advice = Advice(Step("start it again", node=node))
            if self._runner.services:
                advice += Step(
                    "if it still runs", f"replctl services start {self._volume}", node=node
                )
            raise Refused(what, why, advice, code="SHUTTING_DOWN")
        if self.is_busy:
            why = f"a switch or a demotion is in progress on {node}"
            raise Refused(what, why, f"replctl status {self._volume}", code="VOLUME_BUSY")

    @contextlib.contextmanager
    def exclusive(self) -> Iterator[None]:
        self.check_idle()
        self.is_busy, self._why_cut_off = True, ""
        try:
            yield
        finally:
            self.is_busy = False

    async def _status(self) -> VolumeStatus:
        """Return the worker's current status. Raises ReplError if the volume is not open."""
        status = await self._worker.await_volume()
        if status["problem"] is not None:
            raise errors.from_json(dict(status["problem"]))
        return status

    async def _reaches(self, is_met: Callable[[VolumeStatus], bool], timeout_s: float) -> bool:
        """Return whether the worker's status meets a condition within the time."""
        while not is_met(self._worker.last_volume()):
            if timeout_s <= 0:
                return False
            timeout_s -= await self._worker.changed(timeout_s)
        return True

    async def _request(self, command: Promote | Demote | Exchange) -> Message:
        """Change the role. The runner and the NBD listener know the new one on return."""
        try:
            return await self._worker.run(command)
        finally:
            await self._worker.await_volume()


def _ailment(status: VolumeStatus, node: str, codes: frozenset[str]) -> ProblemStatus | None:
    ailments = status["fitness"]["ailments"] if "fitness" in status else []
    return next((each for each in ailments if each["node"] == node and each["code"] in codes), None)


def _waits_for_thin_disk(status: VolumeStatus, node: str) -> bool:
    """Return whether this node's disk is over-committed and full, and otherwise works."""
    space = status.get("space")
    if not (status.get("disk_full") and space and space.get("is_thin")):
        return False
    return _ailment(status, node, DISK_UNFIT - {DISK_FULL}) is None


def _refuse_unfit(status: VolumeStatus, node: str) -> None:
    if (ailment := _ailment(status, node, DISK_UNFIT)) is not None:
        what = f"Cannot switch {status['name']} to {node}."
        raise Refused(what, ailment["why"], Advice.from_json(ailment), code="PEER_UNFIT")


def _refuse_replaced(status: VolumeStatus, node: str) -> None:
    """Refuse before the primary steps back, because neither node could be promoted after that."""
    if status.get("replicas") and status["promotable"]["code"] == "SPLIT_BRAIN":
        what = f"Cannot switch {status['name']} to {node}."
        advice = f"replctl status {status['name']}"
        raise Refused(what, status["promotable"]["reason"], advice, code="SPLIT_BRAIN")


def _can_hand_over(status: VolumeStatus) -> bool:
    return "fitness" in status and status["fitness"]["can_hand_over"]


def _has_withdrawn(status: VolumeStatus) -> bool:
    return "fitness" in status and status["fitness"]["withdrawn"]


def _is_peer_withdrawn(status: VolumeStatus) -> bool:
    problems = (peer.get("link_problem") for peer in status["peers"])
    return status["serving"] or any(each and each["code"] == "LINK_PEER_DISK" for each in problems)


def is_peer_in_sync(status: VolumeStatus) -> bool:
    """Return whether the volume has a peer that is connected and has every write."""
    return any(
        peer.get("in_sync") and peer["connection_state"] == "connected" for peer in status["peers"]
    )
