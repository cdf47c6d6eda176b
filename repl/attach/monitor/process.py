"""The attachment monitor: one process that holds a device, serves it, and removes it.

The monitor runs from `attach` until the device is detached, which happens in one of these ways:

- On `ATTEMPT_SIGNAL` from a command, at once. If the device is open elsewhere, it stays attached.
- On SIGTERM or SIGINT, as soon as the device is unused.
- On SIGWINCH from systemd, after the monitor has unmounted it (see `Release`).
- When another program has freed its loop device, as `umount -d` does unless it is kept open.
- By force, when the attachment is dead (see `DaemonLiveness`), the program that serves the device
  has exited, its hold is lost (see `Tunnel`), or an operator sends `FORCE_SIGNAL`.

Invariant: everything that the monitor creates is either in its record or disappears when it dies.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import threading
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from nbdserver.linux.process import become_io_flusher
from repl.attach.client.fuse_relay import RelayLink
from repl.attach.client.handshake import HandshakeCause, HandshakeFailed, Offer
from repl.attach.client.idle_link import IdleLink
from repl.attach.drivers.driver import Driver
from repl.attach.drivers.force_detach import force_detach
from repl.attach.drivers.fuse import FuseDriver
from repl.attach.growth_request import grow_attachment
from repl.attach.host import stack, systemd, thawing
from repl.attach.host.host import Host
from repl.attach.host.processes import ProcessId
from repl.attach.host.release import Release
from repl.attach.monitor.daemon_liveness import DaemonLiveness, DaemonProcess
from repl.attach.monitor.growth import DeviceGrowth
from repl.attach.monitor.reconnect import Daemon, DaemonConnection
from repl.attach.monitor.tunnel import PATIENCE_S, Tunnel
from repl.attach.registry import ATTEMPT_SIGNAL, FORCE_SIGNAL, Folder, Phase, Record, volume_of
from repl.messages.errors import Refused, ReplError
from repl.system.background import in_thread

#: How often a monitor that was asked to detach checks whether the device is still in use.
IN_USE_POLL_S: Final = 0.1
THAW_POLL_S: Final = 2.0
#: The exit status after a force-detach.
FORCE_DETACH_EXIT_STATUS: Final = 1
OOM_SCORE_ADJUST: Final = "-900"

_log = logging.getLogger("repl.attach")


@dataclass(frozen=True, slots=True)
class MonitorSettings:
    """The settings that a monitor is started with."""

    #: The volume's name, or VOLUME@SNAPSHOT.
    volume: str
    address: str
    made_by: str
    dead_after_s: float
    #: The volume's setting of that name.
    spin: bool = False
    no_partitions: bool = False
    #: Empty for a volume.
    snapshot_id: str = ""


class Monitor:
    """The monitor of one attachment."""

    def __init__(
        self,
        settings: MonitorSettings,
        folder: Folder,
        driver: Driver,
        host: Host,
        daemon: Daemon,
        announce: Callable[[str], None],
        daemon_process: DaemonProcess | None = None,
        tunnel: Tunnel | None = None,
    ) -> None:
        self._tunnel = tunnel
        self._settings = settings
        self._folder = folder
        self._driver = driver
        self._host = host
        self._announce = announce
        self._link: IdleLink | RelayLink = IdleLink()
        if isinstance(driver, FuseDriver):
            self._link = driver.link = RelayLink(spin=settings.spin)
        #: The relay, from the time that it is about to start.
        self._relay: RelayLink | None = None
        self._is_snapshot = bool(settings.snapshot_id)
        self._is_holder = tunnel is not None and not self._is_snapshot
        self._liveness = DaemonLiveness(settings.dead_after_s, limits_freezes=self._is_snapshot)
        self._connection = DaemonConnection(
            settings.address,
            settings.volume,
            daemon,
            self._link,
            self._liveness,
            self._on_connection_change,
            daemon_process,
            None if tunnel is None else lambda: tunnel.connect("monitor", self._relay),
        )
        me = ProcessId.of(os.getpid())
        self._record = Record(
            settings.volume,
            driver.name,
            me,
            settings.made_by,
            Phase.ATTACHING,
            # Until the number is known, any marks the device as a holder's.
            holder=int(self._is_holder),
            refusals=0,
            no_partitions=settings.no_partitions,
            snapshot_id=settings.snapshot_id,
        )
        self._attempt_requested = asyncio.Event()
        self._detach_requested = asyncio.Event()
        self._force_requested = asyncio.Event()
        # A signal does not say who has sent it. The daemon sends one to stop a service.
        self._force_reason = "the daemon or an operator requested it (see replctl events)"
        self._release_requested = asyncio.Event()
        self._has_lost_a_thread = False
        self._is_force_detached = False

    async def run(self) -> int:
        """Attach, report the device, and monitor it until it is detached. Return the exit status.

        Raises ReplError if the volume could not be attached, leaving nothing behind.
        """
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._detach_requested.set)
        loop.add_signal_handler(signal.SIGINT, self._detach_requested.set)
        loop.add_signal_handler(ATTEMPT_SIGNAL, self._attempt_requested.set)
        loop.add_signal_handler(FORCE_SIGNAL, self._force_requested.set)
        loop.add_signal_handler(systemd.RELEASE_SIGNAL, self._release_requested.set)
        former_hook = threading.excepthook
        threading.excepthook = partial(self._on_thread_failure, loop)
        tasks: list[asyncio.Task[None]] = []
        try:
            self._save(self._record)
            offer = await self._unless_interrupted(self._open_connection())
            reconnecting = asyncio.create_task(self._connection.keep())
            tasks.append(reconnecting)
            self._driver.permit = self._connection.why_rejected
            if self._tunnel is not None:
                self._driver.connect = partial(self._tunnel.connect_from_thread, loop, "driver")
            self._driver.size_bytes = offer.size_bytes
            self._driver.is_read_only = offer.read_only
            # A snapshot has its volume's UUIDs, so the host must not take it for that volume.
            self._driver.is_hidden = self._settings.no_partitions or self._is_snapshot
            device = await self._make_device(reconnecting)
            try:
                with contextlib.ExitStack() as servers:
                    if not self._is_snapshot:
                        servers.callback((await self._serve_growth(device)).close)
                    if isinstance(self._driver, FuseDriver) and not self._is_snapshot:
                        servers.callback((await self._serve_keeping(self._driver, device)).close)
                    self._on_attached(device)
                    tasks.append(asyncio.create_task(self._release_on_request(device)))
                    if self._tunnel is not None:
                        tasks.append(asyncio.create_task(self._follow_hold(self._tunnel, device)))
                    if self._is_holder:
                        tasks.append(asyncio.create_task(self._thaw_leftovers(device)))
                    return await self._watch(device, reconnecting)
            except BaseException:
                # A bug, or the process is exiting. Do not leave a device without a monitor.
                await self._force_detach(device, "its monitor failed")
                raise
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            threading.excepthook = former_hook
            self._link.drop_server()
            if self._tunnel is not None:
                await self._tunnel.close()
            self._folder.remove(lost=self._is_force_detached)

    async def _follow_hold(self, tunnel: Tunnel, device: Path) -> None:
        """Let the device grow with the volume, and fail it when the hold is lost."""

        async def grow() -> None:
            while True:
                await asyncio.sleep(PATIENCE_S)
                with contextlib.suppress(ReplError, OSError):  # `DeviceGrowth` has logged it
                    if tunnel.size_bytes > stack.size_bytes(device) and not self._record.frozen:
                        folder = self._folder
                        await grow_attachment(folder.run, folder.volume, tunnel.size_bytes)

        tunnel.device = device
        growing = asyncio.create_task(grow())
        try:
            await tunnel.lost.wait()
        finally:
            growing.cancel()
        self._force_reason = tunnel.why_lost
        self._force_requested.set()

    async def _thaw_leftovers(self, device: Path) -> None:
        """A holder's device works without its daemon, which may have died amid a snapshot."""
        marker = thawing.marker_of(self._folder.run, self._folder.volume)
        thaw = partial(thawing.thaw_leftovers, self._host, marker, str(device))
        while True:
            await asyncio.sleep(THAW_POLL_S)
            with contextlib.suppress(OSError, ReplError):
                for point in await in_thread(thaw, "thaw") if marker.exists() else ():
                    _log.warning("%r is thawed: the process that froze it has died.", point)

    def _on_thread_failure(
        self, loop: asyncio.AbstractEventLoop, failure: threading.ExceptHookArgs
    ) -> None:
        """Unmount while the device still works: without its reconnector it would hang later."""
        _log.error("A thread of the monitor failed.", exc_info=failure.exc_value)
        self._has_lost_a_thread = True
        loop.call_soon_threadsafe(self._release_requested.set)

    def _must_release(self) -> bool:
        """Return whether the device has to go even if it is in use. Blocks; for any thread."""
        return self._has_lost_a_thread or systemd.is_stopping_own_scope()

    async def _release_on_request(self, device: Path) -> None:
        """Unmount the device whenever systemd asks for it, then have `_watch` detach it."""
        while True:
            await self._release_requested.wait()
            self._release_requested.clear()
            if self._is_freed(device):
                return
            release = Release(
                self._host,
                str(device),
                os.getpid(),
                self._must_release,
                keeps_mounts=self._record.keeps_mounts,
            )
            try:
                reason = await asyncio.to_thread(release.run)
            except Exception as error:  # a shutdown waits for this monitor, so it has to go on
                _log.exception("%s could not be released.", device)
                reason = f"it could not be unmounted ({error})"
            finally:
                release.abandon()
            if not reason:
                self._detach_requested.set()
            elif await asyncio.to_thread(self._must_release):
                self._force_reason = f"it had to be detached, and {reason}"
                self._force_requested.set()
            else:
                _log.warning("%s stays attached: %s.", self._settings.volume, reason)

    async def _serve_growth(self, device: Path) -> asyncio.AbstractServer:
        async def enlarge(size_bytes: int) -> None:
            self._connection.require_size(size_bytes)
            if isinstance(self._link, RelayLink):
                await self._link.enlarge(size_bytes)
            await asyncio.to_thread(self._driver.enlarge, device, size_bytes)

        volume = self._settings.volume
        growth = DeviceGrowth(volume, device, self._host, enlarge, lambda: self._record.frozen)
        try:
            return await growth.serve(self._folder.growth_socket)
        except OSError as error:
            raise self._failed(f"{self._folder.growth_socket}: {error.strerror}") from error

    async def _serve_keeping(self, driver: FuseDriver, device: Path) -> asyncio.AbstractServer:
        """Answer a connection with "kept" once only this monitor can free the device."""

        async def keep(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer):
                is_attached = self._record.phase is Phase.ATTACHED
                if is_attached and await asyncio.to_thread(driver.keep_open, device):
                    writer.write(b"kept\n")

        try:
            return await asyncio.start_unix_server(keep, self._folder.keep_socket)
        except OSError as error:
            raise self._failed(f"{self._folder.keep_socket}: {error.strerror}") from error

    def _on_attached(self, device: Path) -> None:
        record = replace(self._record, phase=Phase.ATTACHED, device=str(device))
        self._save(replace(record, mark=self._driver.mark, program=self._driver.program))
        _log.info("%s is attached as %s by %s.", self._settings.volume, device, self._driver.name)
        try:
            self._announce(str(device))
        except OSError:
            # The calling command was killed, so it will never detach the device.
            self._detach_requested.set()

    async def _unless_interrupted(self, opening: Coroutine[None, None, Offer]) -> Offer:
        """Wait for the first connection, which the daemon may hold forever, or for a signal."""
        task = asyncio.create_task(opening)
        events = (
            self._attempt_requested,
            self._detach_requested,
            self._force_requested,
            self._release_requested,
        )
        try:
            await _first_of([task], events)
            if not task.done():
                raise ReplError(
                    f"{self._settings.volume} was not attached.",
                    "the attach was interrupted",
                    f"replctl attach {self._settings.volume}",
                    code="ATTACH_FAILED",
                )
            return task.result()
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def _failed(self, why: str) -> ReplError:
        return ReplError(
            f"{self._settings.volume} could not be attached.",
            why,
            "check the daemon:  systemctl status repld",
            code="ATTACH_FAILED",
        )

    async def _open_connection(self) -> Offer:
        volume, tunnel = self._settings.volume, self._tunnel
        relay = self._link if isinstance(self._link, RelayLink) else None
        try:
            if tunnel is not None:
                await tunnel.open()
                self._record = replace(
                    self._record, holder=tunnel.number, volume_id=tunnel.volume_id
                )
            # A relay encrypts by itself, but cannot start before the size is known.
            offer = await self._connection.open(
                lambda: bool(relay and tunnel and tunnel.has_tls("monitor"))
            )
            self._relay = relay
        except HandshakeFailed as refusal:
            if self._is_snapshot:
                raise Refused(
                    f"{volume} could not be attached.",
                    refusal.sentence,
                    f"see which nodes have it:  replctl snapshot list {volume_of(volume)}",
                    code="SNAPSHOT_FAILED",
                ) from None
            unknown = refusal.cause is HandshakeCause.UNKNOWN
            raise Refused(
                f"{volume} is not served here.",
                refusal.sentence,
                "replctl status" if unknown else f"replctl promote {volume}",
                code="NOT_PRIMARY",
            ) from None
        except OSError as error:
            raise self._failed(f"{self._settings.address}: {error.strerror or error}") from None
        if offer.read_only and not self._is_snapshot:
            raise Refused(
                f"{volume} is not attached: its export is read-only.",
                "nothing could be written to the device. A standby is read-only until activated",
                f"see its snapshots, which can be mounted:  replctl snapshot list {volume}",
                code="ATTACH_IMPOSSIBLE",
            )
        return offer

    async def _make_device(self, reconnecting: asyncio.Task[None]) -> Path:
        """Create the device. That reads from it, so give up if the attachment dies meanwhile."""
        making = asyncio.create_task(
            asyncio.to_thread(self._driver.attach, self._settings.address, self._settings.volume)
        )
        try:
            await _first_of([making, reconnecting], [self._force_requested])
            if not making.done():
                # A thread cannot be cancelled, so fail the I/O that it is blocked on.
                await asyncio.to_thread(self._driver.force_detach, None)
            return await making
        except ReplError as error:
            if not reconnecting.done():
                raise
            reconnecting.result()
            raise self._failed(self._liveness.reason) from error

    async def _watch(self, device: Path, reconnecting: asyncio.Task[None]) -> int:
        forcing = [self._force_requested, self._link.client_gone]
        while True:
            await _first_of(
                [reconnecting], [*forcing, self._attempt_requested, self._detach_requested]
            )
            if reconnecting.done() or self._force_requested.is_set():
                return await self._force_detach(device, self._why_forced(reconnecting))
            is_freed = self._is_freed(device)
            if self._link.client_gone.is_set() and not is_freed:
                return await self._force_detach(device, f"{self._driver.name} ended")
            is_attempt = self._attempt_requested.is_set()
            if not is_attempt and not is_freed and self._in_use(device):
                await _first_of([reconnecting], forcing, IN_USE_POLL_S)
                continue
            status = await self._detach(device, reconnecting, is_attempt=is_attempt)
            if status is not None:
                return status
            self._on_detach_refused(device)

    def _why_forced(self, reconnecting: asyncio.Task[None]) -> str:
        """Return why the attachment is dead, or else why force was requested."""
        if not reconnecting.done():
            return self._force_reason
        reconnecting.result()
        return self._liveness.reason

    def _is_freed(self, device: Path) -> bool:
        """Return whether the loop device is gone. Its number may be another program's by now."""
        return isinstance(self._driver, FuseDriver) and not self._driver.owns(device)

    def _in_use(self, device: Path) -> bool:
        if stack.mounts_of(self._host.mounts(), str(device)):
            return True
        return self._host.is_claimed(str(device))

    async def _detach(
        self, device: Path, reconnecting: asyncio.Task[None], *, is_attempt: bool
    ) -> int | None:
        """Detach the device cleanly, and return the exit status.

        If the device is open elsewhere, an attempt keeps it and returns None. Any other detach
        waits for its last close.

        Monitoring continues meanwhile. If the daemon is gone, a process that has the device open
        would otherwise block forever.
        """
        self._note(replace(self._record, phase=Phase.ENDING, is_attempt=is_attempt))
        detach = partial(self._detach_once, device, is_attempt=is_attempt)
        while True:
            detaching = asyncio.create_task(asyncio.to_thread(detach))
            await _first_of([detaching, reconnecting], [self._force_requested])
            if not detaching.done():
                return await self._force_detach_during_flush(device, detaching, reconnecting)
            try:
                is_detached = detaching.result()
                break
            except OSError as error:
                # The failed pages are no longer dirty, so a retry would not write them.
                reason = f"it could not be flushed ({error.strerror or error})"
                return await self._force_detach(device, reason)
            except ReplError as error:
                # A process has opened the device in the meantime. Wait for it and retry.
                _log.warning("%s %s.", error.what, error.why)
        if not is_detached:
            return None
        _log.info("%s was detached from %s.", self._settings.volume, device)
        return 0

    def _detach_once(self, device: Path, *, is_attempt: bool) -> bool:
        """Return False if an attempt has kept the device. Blocks, and raises as the driver does."""
        try:
            self._driver.detach(device)
        except ReplError:
            if is_attempt and not self._is_force_detached and self._driver.cancel_detach(device):
                return False
            raise
        return True

    def _on_detach_refused(self, device: Path) -> None:
        # A command that has signalled during the attempt takes this refusal as its answer too.
        self._attempt_requested.clear()
        refusals = (self._record.refusals or 0) + 1
        self._note(replace(self._record, phase=Phase.ATTACHED, is_attempt=False, refusals=refusals))
        _log.warning("%s stays attached: %s is open.", self._settings.volume, device)

    async def _force_detach_during_flush(
        self, device: Path, detaching: asyncio.Task[bool], reconnecting: asyncio.Task[None]
    ) -> int:
        """Force-detach a device whose clean detach is blocked in a flush.

        The flushing thread cannot be cancelled, but its I/O can be failed.
        """
        status = await self._force_detach(device, self._why_forced(reconnecting))
        try:
            await detaching
        except (OSError, ReplError) as error:
            _log.warning("%s was not flushed: %s.", device, error)
        return status

    async def _force_detach(self, device: Path, reason: str) -> int:
        volume = self._settings.volume
        self._is_force_detached = True
        self._note(replace(self._record, phase=Phase.ENDING, frozen=reason, is_attempt=False))
        _log.error("%s is force-detached from %s: %s.", volume, device, reason)
        if isinstance(self._link, RelayLink):
            self._link.drop_client()
        if self._is_freed(device):
            await asyncio.to_thread(self._driver.force_detach, device)
        else:
            keeps_mounts = self._record.keeps_mounts
            await asyncio.to_thread(
                force_detach, self._driver, self._host, device, keeps_mounts=keeps_mounts
            )
        return FORCE_DETACH_EXIT_STATUS

    def _on_connection_change(self) -> None:
        """Save in the record whether I/O is frozen, and log each change once."""
        if self._is_force_detached or self._liveness.reason == self._record.frozen:
            return
        if self._liveness.connected:
            _log.info("%s has resumed: the daemon serves it again.", self._settings.volume)
        else:
            _log.warning("%s is frozen: %s.", self._settings.volume, self._liveness.reason)
        self._note(replace(self._record, frozen=self._liveness.reason))

    def _note(self, record: Record) -> None:
        """Update the record of an attached device, and only log a failure.

        If the update fails, for example on a full filesystem, the old record still names the
        device. That is no reason to detach it and lose writes.
        """
        try:
            self._save(record)
        except ReplError as error:
            _log.warning("%s %s.", error.what, error.why)

    def _save(self, record: Record) -> None:
        self._record = record
        self._folder.save(record)


async def _first_of(
    tasks: Sequence[asyncio.Task[Any]],
    events: Sequence[asyncio.Event],
    timeout_s: float | None = None,
) -> None:
    """Wait until one of the tasks is done or one of the events is set."""
    waits = [asyncio.create_task(event.wait()) for event in events]
    try:
        await asyncio.wait([*tasks, *waits], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()


def protect_process() -> None:
    """Exempt this process from write-back throttling, and make the OOM killer prefer others.

    Throttling could block the monitor on its own device. The program that serves the device
    inherits both settings. Both need root, and a failure is ignored.
    """
    with contextlib.suppress(OSError):
        become_io_flusher()
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(OOM_SCORE_ADJUST)
