"""`attach` and `mount` as the holder of a volume, which any node can be.

The command chooses between the local replica and a hold. The monitor acquires and releases.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

from repl.api.client import Client, DelegatedClient, former_volume_refusal, holder_socket_path
from repl.api.commands import Acquire, Release, Route
from repl.api.schema import HolderStatus
from repl.api.status import holders_of, is_in_sync, read_node, read_volume
from repl.attach.attachments import after_sync
from repl.attach.daemon_volumes import DaemonVolumes
from repl.attach.host.processes import ProcessId
from repl.attach.monitor.history import Generation, Lineage
from repl.attach.monitor.holder_link import Replica
from repl.attach.monitor.tunnel import volume_id_in
from repl.attach.pending.rule import PendingRelease
from repl.attach.pending.store import PendingReleases
from repl.attach.registry import Folder, Record
from repl.messages.errors import Refused, ReplError, UsageError
from repl.messages.fences import FENCED
from repl.messages.steps import Advice, Step
from repl.messages.wording.reasons import reason
from repl.system.tls.files import TlsFiles

#: How long a release may take. A forced detach waits for it.
RELEASE_S: Final = 8.0
RETRY_PAUSE_S: Final = 0.3

T = TypeVar("T")


class AnyVolumes(DaemonVolumes):
    """The daemon as `attach` and `mount` see it. `role` chooses the way to the volume."""

    def __init__(
        self,
        client: Client,
        *,
        take_over: bool = False,
        promote: bool = False,
        keep: bool = False,
        hold: bool = False,
        beside: str = "",
    ) -> None:
        """`hold` asks for a hold even on the primary's node. `beside` is the holder to join."""
        super().__init__(client)
        self._keep = keep
        self._take_over = take_over
        self._promote = promote
        self._needs_hold = hold or bool(beside)
        self._beside = beside
        #: The holds of other nodes, which must end before the local replica is attached.
        self._rivals: list[HolderStatus] = []
        #: What the monitor of a hold is told. Empty for a device on the local replica.
        self.settings: dict[str, Any] = {}
        #: The volume's setting, which its device follows.
        self.spin = False

    def _folder(self, volume: str) -> Folder:
        return Folder(_run_of(self._client), volume)

    def _has_device(self, volume: str) -> bool:
        record = self._folder(volume).load()
        return record is not None and record.guardian.alive

    def role(self, volume: str) -> str:
        """Return "primary" if the volume can be attached as it is."""
        status = read_volume(self._client.volume(volume))
        if namesake := status.get("namesake"):
            raise former_volume_refusal(volume, namesake)
        holders = holders_of(status)
        self.spin = status.get("spin", False)
        node = read_node(self._client.status())
        me = node["node"]
        has_replica = any(each["name"] == volume for each in node["volumes"])
        # A service of the volume must not outlast the primary role.
        is_service = os.environ.get("REPL_VOLUME") == volume
        own = None if is_service else _hold_of(me, holders)
        if self._keep and own is None:
            why = "--keep-hold needs a hold that this node has already"
            raise Refused(
                f"{me} does not hold {volume}.", why, "leave out --keep-hold", code="NOT_ATTACHED"
            )
        wants_no_change = not (self._beside or self._take_over)
        if len(holders) > 1 and wants_no_change and self._has_device(volume):
            # No `acquire` follows for a device that exists, so the primary cannot refuse a mount.
            raise _held(volume, me, holders)
        # The secondary of a catalogue's volume uses it as any other node of the cluster does.
        is_remote = status.get("in_catalogue") and status["export"]["primary"] not in (None, me)
        may_be_local = has_replica and own is None and not self._needs_hold
        if may_be_local and (self._promote or is_service or not is_remote):
            if holders and not self._take_over:
                raise _held(volume, me, holders)
            self._rivals = holders
            return super().role(volume)
        if self._promote and not has_replica:
            why = "this node uses the volume over the network"
            raise UsageError(f"{me} has no replica of {volume}.", why, "leave out --promote")
        stale = 0 if own is None else own["number"]
        hold: dict[str, Any] = {"node": me, "force": self._take_over, "stale": stale}
        if meant := self._client.meaning_of(volume):
            hold["meant"] = meant
        if self._keep:
            hold["keep"] = True
        if self._beside:
            hold["beside"] = self._beside
        self.settings = {"hold": hold}
        return "primary"

    def address(self, volume: str) -> str:
        if self.settings:
            return str(self._folder(volume).tunnel_socket)
        while self._rivals:
            self._release(volume, self._rivals.pop())
        return super().address(volume)

    def confirm_device(self, volume: str) -> None:
        """Apply the options to a device that exists already. Raises ReplError.

        With `take_over`, the hold of a second node ends, and this node's device keeps working.
        """
        record = self._folder(volume).load()
        if record is None:
            return
        self._refuse_former(volume)
        self._client.require_same(volume)
        if self._holds_other_volume(record):
            raise self._of_earlier_volume(record)
        if record.holder and not record.volume_id and record.guardian.alive:
            self._require_hold(record)
        if not (self._needs_hold or (self._take_over and record.holder)):
            return
        me = self._client.status()["node"]
        holders = holders_of(read_volume(self._client.volume(volume)))
        own = _hold_of(me, holders)
        if own is None or own["number"] != record.holder:
            if not (self._needs_hold or record.guardian.alive):
                return
            raise _without_hold(volume, me, record.device)
        other = next((each for each in holders if each is not own), None)
        if other is None and self._beside:
            words = reason("no-holder-to-join", holder=self._beside, volume=volume).words
            raise Refused(f"Cannot attach {volume} on {me}.", *words, code="NOT_ATTACHED")
        if other is not None and self._take_over:
            self._release(volume, other)
        elif other is not None and other["node"] != self._beside:
            raise _held(volume, me, holders)
        if self._take_over:
            # The status may be that of a replica which is behind, and could not ask its primary.
            self._confirm_alone(volume, me, record)

    def _refuse_former(self, volume: str) -> None:
        """Raise Refused if this node keeps a former volume, which its device then leads to."""
        former = None
        with contextlib.suppress(ReplError):  # a device that exists needs no daemon
            former = self._former(volume)
        if former is not None:
            raise former_volume_refusal(volume, former["namesake"])

    def _holds_other_volume(self, record: Record) -> bool:
        """Return whether a holder's device has another id than the volume that has its name."""
        if not (record.volume_id and record.guardian.alive):
            return False
        return self._present_id(record.volume) not in ("", record.volume_id)

    def _require_hold(self, record: Record) -> None:
        """Raise ReplError unless the volume of the device's name has the device's hold.

        A monitor of release 0.5 records no id, so nothing else tells its volume from a namesake.
        """
        try:
            me = self._client.status()["node"]
        except ReplError:
            return  # a device that exists needs no daemon
        own = _hold_of(me, holders_of(read_volume(self._client.volume(record.volume))))
        if own is None or own["number"] != record.holder:
            raise _without_hold(record.volume, me, record.device)

    def _present_id(self, volume: str) -> str:
        """Return the id of the volume of this name, or "" if the daemon cannot tell it."""
        with contextlib.suppress(ReplError):
            if volume_id := read_volume(self._client.volume(volume)).get("volume_id"):
                return volume_id
        # The catalogue also knows a volume whose replicas are down, or still blank.
        with contextlib.suppress(ReplError):  # a device that exists needs no daemon
            route = self._client.run(Route(volume=volume), timeout_s=Route.timeout_s)
            return str(route.get("volume_id", ""))
        return ""

    def refuse_holders_device(self, volume: str) -> None:
        """Raise Refused if a holder's device has the name of a volume that is being created.

        No node can hold such a volume yet, so the device leads to an earlier one.
        """
        record = self._folder(volume).load()
        if record is not None and record.holder and record.guardian.alive:
            raise self._of_earlier_volume(record)

    def _of_earlier_volume(self, record: Record) -> Refused:
        me = self._client.status()["node"]
        refusal = _without_hold(record.volume, me, record.device)
        refusal.why = f"its device {record.device} belongs to an earlier volume of that name"
        refusal.advice = refusal.advice.on(me)
        return refusal

    def _confirm_alone(self, volume: str, me: str, record: Record) -> None:
        """Raise ReplError unless the primary knows only the hold of this device."""
        found = _at_the_primary(lambda: self._client.run(Acquire(node=me), volume))
        if found["number"] != record.holder:
            self._release(volume, {"node": me, "number": found["number"]})
            raise _without_hold(volume, me, record.device)

    def _release(self, volume: str, holder: HolderStatus) -> None:
        release = Release(node=holder["node"], number=holder["number"])
        after_sync(lambda: _at_the_primary(lambda: self._client.run(release, volume)))

    def other_clients(
        self, volume: str, own_pid: int, own_clients: int, *, demoting: bool = False
    ) -> list[str]:
        record = self._folder(volume).load()
        if record is None or not record.holder:
            return super().other_clients(volume, own_pid, own_clients, demoting=demoting)
        if demoting:
            why = "this node uses the volume over the network"
            raise UsageError(f"{volume} cannot be demoted here.", why, "leave out --demote")
        return []

    def release_unused(self, volume: str, last_number: int = 0) -> bool:
        """End this node's hold if it has no device, as after a crash. Return whether it had one.

        The caller must have the volume's lock. Raises ReplError, and then leaves the release of a
        hold that it has found to the daemon.

        last_number: the hold of a device that has just gone, or 0.
        """
        if self._folder(volume).load() is not None:
            return False
        status = read_volume(self._client.volume(volume))
        holders = holders_of(status)
        own = _hold_of(self._client.status()["node"], holders) if holders else None
        is_behind = status["role"] != "primary" and not is_in_sync(status)
        if own is None and last_number and is_behind:
            # This replica may never have learned of the hold. Only the primary can confirm its end.
            own = {"node": self._client.status()["node"], "number": last_number}
        if own is None:
            return False
        pending = PendingReleases(_run_of(self._client))
        try:
            self._release(volume, own)
        except ReplError:
            if volume_id := status.get("volume_id"):
                pending.add(PendingRelease(volume, volume_id, own["number"], monitor=None))
            raise
        pending.remove(volume)
        return True


def _run_of(client: Client) -> Path:
    return Path(client.socket_path).absolute().parent


def _hold_of(node: str, holders: list[HolderStatus]) -> HolderStatus | None:
    return next((each for each in holders if each["node"] == node), None)


def _without_hold(volume: str, me: str, device: str) -> Refused:
    why = f"its device {device} has no hold"
    advice = Advice(
        Step("stop what uses it, then", f"replctl detach {volume}"), "then repeat the command"
    )
    return Refused(f"Cannot attach {volume} on {me}.", why, advice, code="VOLUME_HELD")


def _held(volume: str, me: str, holders: list[HolderStatus]) -> Refused:
    """Return the refusal that the primary would give for these holders."""
    first = holders[0]["node"]
    if len(holders) > 1:
        held = reason("held-by-two", holder=first, second=holders[1]["node"], volume=volume)
    elif first.startswith(FENCED):
        held = reason("held-fenced", holder=first.removeprefix(FENCED), volume=volume)
    else:
        held = reason("held", holder=first, volume=volume)
    return Refused(f"Cannot attach {volume} on {me}.", *held.words, code="VOLUME_HELD")


class Hold:
    """Implements `Holds` for a monitor. As its `Daemon`, it leaves every check to the primary."""

    def __init__(
        self,
        client: Client,
        volume: str,
        node: str,
        force: bool,
        stale: int,
        keep: bool = False,
        beside: str = "",
        meant: str = "",
    ) -> None:
        """`meant` is the binding of the command that has started the monitor."""
        self._keep = keep
        self._client = client
        self._acquirer = DelegatedClient(client.socket_path, meant) if meant else client
        self._volume = volume
        self._node = node
        self._force = force
        self._stale = stale
        self._beside = beside
        self._volume_id = ""

    def route(self) -> tuple[TlsFiles | None, list[Replica]]:
        return route_to(self._client, self._volume)

    def acquire(self) -> tuple[int, str]:
        try:
            return self._acquire(self._stale)
        except Refused as refusal:
            if refusal.code != "HOLD_LOST" or self._keep:
                raise
        # A replica that is behind still shows a hold that this node has lost meanwhile.
        return self._acquire(stale=0)

    def _acquire(self, stale: int) -> tuple[int, str]:
        if self._beside:
            command = Acquire(node=self._node, stale=stale, beside=self._beside)
        else:
            command = Acquire(node=self._node, stale=stale, force=self._force)
        found = _at_the_primary(lambda: self._acquirer.run(command, self._volume))
        self._volume_id = volume_id_in(found["ticket"])
        return found["number"], found["ticket"]

    def release(self, number: int) -> None:
        """End the hold. Raises ReplError, and then leaves that to the daemon."""
        if self._keep:
            return
        release = Release(node=self._node, number=number)
        try:
            _at_the_primary(lambda: self._client.run(release, self._volume, RELEASE_S))
        except ReplError:
            if number:
                monitor = ProcessId.of(os.getpid())
                pending = PendingRelease(self._volume, self._volume_id, number, monitor)
                PendingReleases(_run_of(self._client)).add(pending)
            raise

    def lineage(self, volume: str) -> Lineage:
        return Lineage(1, [Generation(1, 1)])

    def generation(self, volume: str) -> int:
        return 1


def route_to(client: Client, volume: str) -> tuple[TlsFiles | None, list[Replica]]:
    """Return this node's TLS files, and the nodes that have a replica. Raises ReplError."""
    found = client.run(Route(volume=volume), timeout_s=Route.timeout_s)
    local_path = holder_socket_path(client.socket_path)
    replicas = [
        Replica(
            each["node"],
            [(host, port) for host, port in each["addresses"]],
            each["fingerprint"],
            bytes.fromhex(each["preamble"]),
            local_path if each["node"] == found["node"] else "",
            [(host, port) for host, port in each.get("leave", ())],
        )
        for each in found["replicas"]
    ]
    tls = found["tls"]
    return tls and TlsFiles(tls["certificate"], tls["key"], tls["authority"]), replicas


def _at_the_primary(call: Callable[[], T]) -> T:
    """Repeat a call for a moment while the primary changes."""
    deadline_s = math.inf
    while True:
        try:
            return call()
        except ReplError as error:
            # The call may have waited for a holder's sync, so the time begins at its first failure.
            deadline_s = min(deadline_s, time.monotonic() + RELEASE_S / 2)
            is_passing = error.code in ("NOT_PRIMARY", "NODE_UNREACHABLE")
            if not is_passing or time.monotonic() > deadline_s:
                raise
        time.sleep(RETRY_PAUSE_S)
