"""Attach, detach, mount and unmount as whole operations, for `replctl` and the daemon's jobs.

Each one needs root, must run in the main thread, and raises ReplError.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

from repl.api.client import Client
from repl.api.commands import ServicesStop
from repl.api.paths import absolute
from repl.api.services import act_on_services
from repl.api.snapshots import find_to_read
from repl.api.status import read_volume
from repl.attach.attachments import Attachment, Attachments, not_primary
from repl.attach.daemon_volumes import DaemonVolumes
from repl.attach.holding import AnyVolumes
from repl.attach.host import page_cache, partitions, systemd
from repl.attach.host.host import ENDING_SIGNALS, Host
from repl.attach.monitor.daemon_liveness import DEAD_AFTER_S
from repl.attach.monitor_start import start_monitor, volumes_with_services
from repl.attach.mount.mount import Mounted, Mounting
from repl.attach.mount.request import MountRequest
from repl.attach.mount.unmount import Unmounting
from repl.attach.pending.rule import PendingRelease
from repl.attach.registry import Phase, Record, is_snapshot
from repl.attach.snapshots import require_local_copy
from repl.messages.errors import NoSuchThing, Refused, ReplError
from repl.messages.steps import Advice

SERVICES_WAIT_S = 60.0
CREATION_WAIT_S = 10.0
POLL_PAUSE_S = 0.1
_DAEMON_COMPLETES = "the daemon completes the release as soon as it can"

#: Shows a line to the operator at once.
Tell = Callable[[str], None]


def attachments(
    client: Client, volumes: AnyVolumes | None = None, options: dict[str, Any] | None = None
) -> Attachments:
    """Return this node's attachments, whose records are beside the daemon's control socket.

    volumes: has chosen the way to the volume by the time that a monitor starts.
    options: further settings for that monitor.
    """
    control = Path(absolute(client.socket_path))

    def start(settings: dict[str, Any]) -> subprocess.Popen[bytes]:
        chosen = {**volumes.settings, "spin": volumes.spin} if volumes else {}
        chosen["meant"] = client.meaning_of(settings["volume"])
        return start_monitor(control, settings | chosen | (options or {}))

    return Attachments(control.parent, Host(), start)


def attach(
    client: Client,
    volume: str,
    dead_after_s: float = DEAD_AFTER_S,
    driver: str = "",
    *,
    take_over: bool = False,
    keep_hold: bool = False,
    no_partitions: bool = False,
    hold: bool = False,
    beside: str = "",
) -> Attachment:
    """Return the volume's attachment, which is made if this node has none.

    hold: become the holder even on the primary's node.
    beside: the holder that keeps its hold, for a migration.
    """
    volumes = AnyVolumes(client, take_over=take_over, keep=keep_hold, hold=hold, beside=beside)
    here = attachments(client, volumes, {"no_partitions": no_partitions})
    here.check_allowed()
    _await_creation(client, volume)
    with here.locked(volume):
        _refuse_mkfs_device(client, volume)
        if here.find(volume) is not None:
            here.await_settled(volume)
        found = here.find(volume)
        if found is None:
            role = volumes.role(volume)
            if role != "primary":
                raise not_primary(volume, role, f"replctl promote {volume}")
            found = here.attach(volume, volumes.address(volume), "attach", dead_after_s, driver)
        else:
            volumes.confirm_device(volume)
        found = _with_partitions_settled(found, no_partitions)
        if beside or (keep_hold and not found.new):
            # The search for partitions has cached blocks that the other holder may still change.
            # A device that has stayed open since a migration may have ones that it has changed.
            page_cache.drop(found.device)
        here.pending.remove(volume)
        return found


def attach_snapshot(
    client: Client,
    name: str,
    dead_after_s: float,
    driver: str = "",
    *,
    no_partitions: bool = False,
    warn: Callable[[str], None],
) -> Attachment:
    """Return the read-only attachment of VOLUME@SNAPSHOT, which is made if this node has none."""
    volume, _, snapshot = name.partition("@")
    attachments(client).check_allowed()
    entry = find_to_read(client, volume, snapshot, warn)
    is_local = "cluster" not in client.status()
    if is_local:
        entry = require_local_copy(client, volume, snapshot)
        address = DaemonVolumes(client).address(volume)
    else:
        address = "the cluster"
    options = {"snapshot_id": entry["id"], "is_local": is_local, "no_partitions": no_partitions}
    here = attachments(client, options=options)
    with here.locked(name):
        found = here.attach(name, address, "attach", dead_after_s, driver)
        if not found.new and found.snapshot_id != entry["id"]:
            raise Refused(
                f"{found.device} has an earlier snapshot that was called {name}.",
                "that one was deleted, and a new one has got its name",
                f"replctl detach {name} && replctl attach {name}",
                code="ATTACH_IMPOSSIBLE",
            )
        return _with_partitions_settled(found, no_partitions)


def _with_partitions_settled(found: Attachment, no_partitions: bool) -> Attachment:
    """Add or remove a new device's partitions. Raises Refused if an old one has unwanted ones."""
    if not found.new:
        if no_partitions and not found.no_partitions:
            name = found.volume
            raise Refused(
                f"{name} is already attached as {found.device}, without --no-partitions.",
                "the host may have found its partitions, and activated what is in them",
                f"replctl detach {name} && replctl attach {name} --no-partitions",
                code="ATTACH_IMPOSSIBLE",
            )
        return found
    if no_partitions:
        partitions.remove(Host(), found.device)
    else:
        partitions.scan(Host(), found.device)
    return dataclasses.replace(found, no_partitions=no_partitions)


def detach(
    client: Client,
    volume: str,
    *,
    force: bool = False,
    release: bool = False,
    keep_hold: bool = False,
    deferred: bool = False,
) -> dict[str, Any]:
    """Remove the volume's device, and end this node's hold. Return the command's JSON.

    If a holder cannot finish that now, the daemon does so later, unless the device is in use.

    deferred: also if it is in use. A release that is left to the daemon is then no error.
    """
    here = attachments(client)
    here.check_allowed()
    record = here.folder(volume).load()
    ends_hold = not keep_hold and not is_snapshot(volume)
    result: dict[str, Any] = {"volume": volume, "detached": True}
    if release and not force and volume in here.recorded():
        with here.freeing_points([volume]):
            _release_all(here, [volume])
    else:
        with here.locked(volume, force=force), here.freeing_points([volume] if force else []):
            record = here.folder(volume).load()
            try:
                _remove_device(client, volume, force=force, ends_hold=ends_hold)
            except ReplError as error:
                if not (ends_hold and _defer(client, volume, record, error, even_in_use=deferred)):
                    raise
                error.advice = Advice(_DAEMON_COMPLETES, error.advice)
                if not deferred or error.code == "WRITES_LOST":
                    raise
                return result | {
                    "detached": here.folder(volume).load() is None,
                    "pending": error.to_json(),
                    "warnings": [_pending_warning(volume, error)],
                }
    if record is not None and record.holder and ends_hold:
        result |= _release_left_hold(client, record)
    return result


def _remove_device(client: Client, volume: str, *, force: bool, ends_hold: bool) -> None:
    """Detach the volume. Without a device, `ends_hold` ends a hold that a crash has left."""
    try:
        attachments(client).detach(volume, force=force)
    except Refused as refusal:
        is_left = refusal.code == "NOT_ATTACHED" and ends_hold
        if not (is_left and _release_after_crash(client, volume)):
            raise


def _defer(
    client: Client, volume: str, record: Record | None, error: ReplError, *, even_in_use: bool
) -> bool:
    """Leave a detach that has failed to the daemon. Return whether its release is pending now."""
    here = attachments(client)
    if record is None:
        return here.pending.find(volume) is not None
    if not record.holder:
        return False
    if not even_in_use:
        device = here.device_of(volume)
        if error.code == "DEVICE_IN_USE" or (device is not None and device.is_in_use):
            return False
    return _add_pending(client, record)


def _add_pending(client: Client, record: Record) -> bool:
    """Leave the release of a device's hold to the daemon. Return False if it cannot be named."""
    volume_id = record.volume_id
    if not volume_id:
        with contextlib.suppress(ReplError):
            volume_id = read_volume(client.volume(record.volume)).get("volume_id", "")
    # Until the device exists, its record may lack the number.
    if not volume_id or record.phase is Phase.ATTACHING:
        return False
    pending = PendingRelease(record.volume, volume_id, record.holder, record.guardian)
    attachments(client).pending.add(pending)
    return True


def _pending_warning(volume: str, error: ReplError) -> str:
    why = f"{error.what.rstrip('.')}: {error.why}"
    return f"This node may still hold {volume} ({why}), but {_DAEMON_COMPLETES}."


def detach_all(client: Client, unit: str | None, tell: Tell) -> list[str] | None:
    """Stop all services, then unmount and detach every volume. Return the detached volumes.

    If systemd is not stopping the daemon's `unit`, only sync the filesystems and return None.
    """
    here = attachments(client)
    here.check_allowed()
    if unit is not None and systemd.job_of(unit) != "stop":
        # systemd also runs ExecStop= after the daemon has exited. A sync would then hang.
        if os.environ.get("MAINPID"):
            here.sync_filesystems()
        return None
    _stop_services(client, tell)
    if unit is not None:
        systemd.stop_attachments_of(unit)
    volumes = here.recorded()
    # When systemd stops the daemon, applications may keep writing, so the points stay immutable.
    with here.freeing_points(volumes if unit is None else []):
        _release_all(here, volumes)
    return volumes


def mount(
    client: Client,
    request: MountRequest,
    tell: Tell,
    *,
    take_over: bool = False,
    keep_hold: bool = False,
    is_attached: bool = False,
) -> Mounted:
    """Mount a volume. A failure or an ending signal undoes the steps that were taken.

    is_attached: use only the device that exists, because a new one would take a new hold.
    """
    is_by_creation = bool(request.address)

    def check_locked() -> None:
        if is_by_creation:
            volumes.refuse_holders_device(request.volume)
        else:
            _refuse_mkfs_device(client, request.volume)
            _refuse_hidden_device(client, request.volume)
            volumes.confirm_device(request.volume)

    if not is_by_creation:
        _await_creation(client, request.volume)
    _await_own_services(client, request.volume)
    volumes = AnyVolumes(client, take_over=take_over, promote=request.promote, keep=keep_hold)
    here = attachments(client, volumes)
    if is_attached:
        here = Attachments(Path(absolute(client.socket_path)).parent, Host(), _refuse_new_device)
    mounting = Mounting(here, volumes, Host(), _undisturbed, tell)
    with _ended_by_signals():
        mounted = mounting.mount(request, check_locked)
    attachments(client).pending.remove(request.volume)
    return mounted


def _refuse_new_device(settings: dict[str, Any]) -> NoReturn:
    volume = settings["volume"]
    why = "its device has gone meanwhile"
    raise Refused(f"{volume} is not mounted.", why, f"replctl status {volume}", code="NOT_ATTACHED")


def umount(
    client: Client, directory: str, *, demote: bool = False, force: bool = False
) -> dict[str, Any]:
    """Unmount a volume, and end the hold of a device that goes. Return the command's JSON."""
    here = attachments(client)
    unmounting = Unmounting(here, AnyVolumes(client), Host())
    here.check_allowed()
    held = {name: here.folder(name).load() for name in here.recorded()}
    with _ended_by_signals():
        done = unmounting.umount(directory, demote=demote, force=force)
    result = dataclasses.asdict(done)
    record = held.get(done.volume)
    if done.detached and record is not None and record.holder:
        result |= _release_left_hold(client, record)
    return result


def _release_left_hold(client: Client, record: Record) -> dict[str, Any]:
    """End the hold of a device that is gone, if its monitor has not. Return fields of the JSON."""
    volume = record.volume
    try:
        with attachments(client).locked(volume):
            try:
                AnyVolumes(client).release_unused(volume, last_number=record.holder)
            except ReplError as error:
                if not _add_pending(client, record):
                    raise
                return {"pending": error.to_json(), "warnings": [_pending_warning(volume, error)]}
    except ReplError as error:
        why = f"{error.what.rstrip('.')}: {error.why}"
        warning = f"This node may still hold {volume} ({why}). Later, run:  replctl detach {volume}"
        return {"warnings": [warning]}
    return {"warnings": []}


def _release_after_crash(client: Client, volume: str) -> bool:
    """Return whether this node held the volume. Raises NoSuchThing if a daemon does not know it."""
    try:
        client.volume(volume)
    except NoSuchThing:
        raise
    except ReplError:
        # The daemon is unreachable. The caller's NOT_ATTACHED error is still correct.
        return False
    return AnyVolumes(client).release_unused(volume)


def _stop_services(client: Client, tell: Tell) -> None:
    """Stop the services of all volumes side by side. The daemon then starts none of them again."""

    def stop(volume: str) -> None:
        try:
            act_on_services(client, volume, ServicesStop(closing=True))
        except ReplError as error:  # the devices have to go in any case
            tell(error.lines())

    volumes = volumes_with_services(client)
    with ThreadPoolExecutor(max(len(volumes), 1)) as pool:
        list(pool.map(stop, volumes))


def _release_all(here: Attachments, volumes: list[str]) -> None:
    """Release the volumes side by side, so that a stuck one delays no other. Raises ReplError."""
    with ThreadPoolExecutor(max(len(volumes), 1)) as pool:
        reasons = list(pool.map(here.release, volumes))
    forced = {volume: why for volume, why in zip(volumes, reasons, strict=True) if why}
    if forced:
        raise ReplError(
            f"Force-detached: {', '.join(forced)}. The last writes may be lost.",
            "; ".join(f"{volume}: {why}" for volume, why in forced.items()),
            "restart the programs that used it, once it is mounted again:  replctl status",
            code="WRITES_LOST",
        )


def _await_creation(client: Client, volume: str) -> None:
    """Wait briefly for the end of the volume's creation, or raise Refused.

    Until then the volume's lock and its device belong to the daemon's mkfs, and writes may be lost.
    """
    folder = attachments(client).folder(volume)
    if folder.load() and not folder.may_be_for_mkfs():
        return  # it is a user's device, which needs no answer of the daemon
    deadline_s = time.monotonic() + CREATION_WAIT_S
    while True:
        try:
            if not _is_creating(client, volume):
                return
        except ReplError:
            return  # making a device reports it, and so does `_refuse_mkfs_device`
        if time.monotonic() > deadline_s:
            raise _still_creating(volume)
        time.sleep(POLL_PAUSE_S)


def _refuse_mkfs_device(client: Client, volume: str) -> None:
    """Raise ReplError if the volume's device may belong to its creation. It needs the lock."""
    if attachments(client).folder(volume).may_be_for_mkfs() and _is_creating(client, volume):
        raise _still_creating(volume)


def _refuse_hidden_device(client: Client, volume: str) -> None:
    """Raise Refused if the host is to leave the volume's device alone. It needs the lock."""
    record = attachments(client).folder(volume).load()
    if record is not None and record.no_partitions and record.guardian.alive:
        raise Refused(
            f"Cannot mount {volume}: it is attached with --no-partitions.",
            f"a virtual machine may be using {record.device}, and a second user would corrupt it",
            f"stop that machine, then:  replctl detach {volume}",
            code="DEVICE_IN_USE",
        )


def _is_creating(client: Client, volume: str) -> bool:
    return read_volume(client.volume(volume)).get("is_creating", False)


def _still_creating(volume: str) -> Refused:
    what, why = f"Cannot attach {volume}.", "it is still being created"
    return Refused(what, why, f"replctl list {volume}", code="VOLUME_BUSY")


def _await_own_services(client: Client, volume: str) -> None:
    """Wait briefly while the daemon starts the volume's services, which may hold its lock."""
    if os.environ.get("REPL_VOLUME") == volume:
        return  # this command is one of them
    deadline_s = time.monotonic() + SERVICES_WAIT_S
    with contextlib.suppress(ReplError):  # the mount itself reports it
        while time.monotonic() < deadline_s:
            services = read_volume(client.volume(volume)).get("services")
            if services is None or services["state"] not in ("starting", "stopping"):
                return
            time.sleep(POLL_PAUSE_S)


@contextlib.contextmanager
def _ending_signals(handler: Any) -> Iterator[None]:
    before = {number: signal.signal(number, handler) for number in ENDING_SIGNALS}
    try:
        yield
    finally:
        for number, previous in before.items():
            signal.signal(number, previous)


#: Treat SIGTERM and SIGHUP like Ctrl-C, so that they also trigger the rollback.
_ended_by_signals = partial(_ending_signals, signal.default_int_handler)
#: Ignore those signals during a rollback. Each of its steps has its own timeout.
_undisturbed = partial(_ending_signals, signal.SIG_IGN)
