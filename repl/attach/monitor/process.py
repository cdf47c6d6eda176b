"""The attachment monitor: one process that holds a device, serves it, and removes it.

The monitor runs from `attach` until the device is detached, which happens in one of three ways:

- On SIGTERM or SIGINT, as soon as the device is unused.
- On SIGWINCH from systemd, after the monitor has unmounted it (see `Release`).
- By force, when the attachment is dead (see `DaemonLiveness`), the program that serves the device
  has exited, or an operator sends `FORCE_SIGNAL`.

Invariant: everything that the monitor creates is either in its record or disappears when it dies.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import logging
import os
import signal
import socket
import threading
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from repl.attach.client.handshake import Cause, NotAgreed, Offer
from repl.attach.client.replay_proxy import Carrier
from repl.attach.drivers.driver import Way
from repl.attach.drivers.force_detach import cut_off
from repl.attach.host import stack, systemd
from repl.attach.host.host import Machine
from repl.attach.host.processes import ProcessId
from repl.attach.host.release import Release
from repl.attach.monitor.daemon_liveness import DaemonProcess, Lifeline
from repl.attach.monitor.reconnect import Daemon, DaemonLine
from repl.attach.registry import FORCE_SIGNAL, Folder, Phase, Record
from repl.errors import Refused, ReplError

#: How often a monitor that was asked to detach checks whether the device is still in use.
IN_USE_LOOK_S: Final = 0.1
#: The exit status after a force-detach.
CUT_OFF_EXIT_STATUS: Final = 1
OOM_SCORE_ADJUST: Final = "-900"
_PR_SET_IO_FLUSHER: Final = 57

_log = logging.getLogger("repl.attach")


@dataclass(frozen=True, slots=True)
class Order:
    """The settings that a monitor is started with."""

    volume: str
    address: str
    made_by: str
    dead_after_s: float


class Guardian:
    """The monitor of one attachment."""

    def __init__(
        self,
        order: Order,
        folder: Folder,
        way: Way,
        machine: Machine,
        daemon: Daemon,
        announce: Callable[[str], None],
        daemon_process: DaemonProcess | None = None,
    ) -> None:
        self._order = order
        self._folder = folder
        self._way = way
        self._machine = machine
        self._announce = announce
        self._carrier = Carrier()
        self._lifeline = Lifeline(order.dead_after_s)
        self._line = DaemonLine(
            order.address,
            order.volume,
            daemon,
            self._carrier,
            self._lifeline,
            self._changed,
            daemon_process,
        )
        me = ProcessId.of(os.getpid())
        self._record = Record(order.volume, way.name, me, order.made_by, Phase.ATTACHING)
        self._asked_to_end = asyncio.Event()
        self._asked_to_cut = asyncio.Event()
        self._why_cut = "an operator requested it"
        self._asked_to_release = asyncio.Event()
        self._has_lost_a_thread = False
        self._is_cut_off = False

    async def run(self) -> int:
        """Attach, report the device, and monitor it until it is detached. Return the exit status.

        Raises ReplError if the volume could not be attached, leaving nothing behind.
        """
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTERM, self._asked_to_end.set)
        loop.add_signal_handler(signal.SIGINT, self._asked_to_end.set)
        loop.add_signal_handler(FORCE_SIGNAL, self._asked_to_cut.set)
        loop.add_signal_handler(systemd.RELEASE_SIGNAL, self._asked_to_release.set)
        former_hook = threading.excepthook
        threading.excepthook = partial(self._on_thread_failure, loop)
        tasks: list[asyncio.Task[None]] = []
        try:
            self._save(self._record)
            offer = await self._unless_asked_to_end(self._open_line())
            keeping = asyncio.create_task(self._line.keep())
            tasks.append(keeping)
            self._way.permit = self._line.why_not
            device = await self._attach(offer, keeping)
            try:
                self._attached(device)
                tasks.append(asyncio.create_task(self._release_on_request(device)))
                return await self._guard(device, keeping)
            except BaseException:
                # A bug, or the process is exiting. Do not leave a device without a monitor.
                await self._cut_off(device, "its monitor failed")
                raise
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            threading.excepthook = former_hook
            self._carrier.drop_server()
            self._folder.remove(lost=self._is_cut_off)

    def _on_thread_failure(
        self, loop: asyncio.AbstractEventLoop, failure: threading.ExceptHookArgs
    ) -> None:
        """Unmount while the device still works: without its reconnector it would hang later."""
        _log.error("A thread of the monitor failed.", exc_info=failure.exc_value)
        self._has_lost_a_thread = True
        loop.call_soon_threadsafe(self._asked_to_release.set)

    def _must_release(self) -> bool:
        """Return whether the device has to go even if it is in use. Blocks; for any thread."""
        return self._has_lost_a_thread or systemd.is_stopping_own_scope()

    async def _release_on_request(self, device: Path) -> None:
        """Unmount the device whenever systemd asks for it, then have `_guard` detach it."""
        while True:
            await self._asked_to_release.wait()
            self._asked_to_release.clear()
            release = Release(self._machine, str(device), os.getpid(), self._must_release)
            try:
                reason = await asyncio.to_thread(release.run)
            except Exception as error:  # a shutdown waits for this monitor, so it has to go on
                _log.exception("%s could not be released.", device)
                reason = f"it could not be unmounted ({error})"
            finally:
                release.abandon()
            if not reason:
                self._asked_to_end.set()
            elif await asyncio.to_thread(self._must_release):
                self._why_cut = f"it had to be detached, and {reason}"
                self._asked_to_cut.set()
            else:
                _log.warning("%s stays attached: %s.", self._order.volume, reason)

    def _attached(self, device: Path) -> None:
        record = replace(self._record, phase=Phase.ATTACHED, device=str(device))
        self._save(replace(record, mark=self._way.mark, program=self._way.program))
        _log.info("%s is attached as %s by %s.", self._order.volume, device, self._way.name)
        try:
            self._announce(str(device))
        except OSError:
            # The calling command was killed, so it will never detach the device.
            self._asked_to_end.set()

    async def _unless_asked_to_end(self, opening: Coroutine[None, None, Offer]) -> Offer:
        """Wait for the first connection, which the daemon may hold forever, or for a signal."""
        task = asyncio.create_task(opening)
        events = (self._asked_to_end, self._asked_to_cut, self._asked_to_release)
        asked = [asyncio.create_task(event.wait()) for event in events]
        try:
            await asyncio.wait([task, *asked], return_when=asyncio.FIRST_COMPLETED)
            if not task.done():
                raise self._interrupted()
            return task.result()
        finally:
            for waiting in (task, *asked):
                waiting.cancel()
            await asyncio.gather(task, *asked, return_exceptions=True)

    def _interrupted(self) -> ReplError:
        return ReplError(
            f"{self._order.volume} was not attached.",
            "the attach was interrupted",
            f"replctl attach {self._order.volume}",
            code="ATTACH_FAILED",
        )

    def _failed(self, why: str) -> ReplError:
        return ReplError(
            f"{self._order.volume} could not be attached.",
            why,
            "check the daemon:  systemctl status repld",
            code="ATTACH_FAILED",
        )

    async def _open_line(self) -> Offer:
        volume = self._order.volume
        try:
            offer = await self._line.open()
        except NotAgreed as refusal:
            unknown = refusal.cause is Cause.UNKNOWN
            raise Refused(
                f"{volume} is not served here.",
                refusal.sentence,
                "replctl status" if unknown else f"replctl promote {volume}",
                code="NOT_PRIMARY",
            ) from None
        except OSError as error:
            raise self._failed(f"{self._order.address}: {error.strerror or error}") from None
        if offer.read_only:
            raise Refused(
                f"{volume} is not attached: its export is read-only.",
                "nothing could be written to the device",
                f"replctl status {volume}",
                code="ATTACH_IMPOSSIBLE",
            )
        return offer

    async def _attach(self, offer: Offer, keeping: asyncio.Task[None]) -> Path:
        """Create the device, through the replay proxy if the driver needs it."""
        if not self._way.relayed:
            return await self._make_device(self._order.address, keeping)
        relay_socket = self._folder.relay_socket
        relay_socket.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC) as listener:
            listener.bind(str(relay_socket))
            listener.listen(1)
            listener.setblocking(False)
            accepting = asyncio.create_task(self._carrier.take_client(listener, offer))
            try:
                return await self._make_device(str(relay_socket), keeping)
            finally:
                accepting.cancel()
                (outcome,) = await asyncio.gather(accepting, return_exceptions=True)
                if isinstance(outcome, Exception):
                    _log.error("%s could not connect.", self._way.name, exc_info=outcome)
                relay_socket.unlink(missing_ok=True)

    async def _make_device(self, address: str, keeping: asyncio.Task[None]) -> Path:
        """Create the device. That reads from it, so give up if the attachment dies meanwhile."""
        making = asyncio.create_task(
            asyncio.to_thread(self._way.attach, address, self._order.volume)
        )
        cut = asyncio.create_task(self._asked_to_cut.wait())
        try:
            await asyncio.wait([making, cut, keeping], return_when=asyncio.FIRST_COMPLETED)
            if not making.done():
                # A thread cannot be cancelled, so fail the I/O that it is blocked on.
                await asyncio.to_thread(self._way.cut_off, None)
            return await making
        except ReplError as error:
            if not keeping.done():
                raise
            keeping.result()
            raise self._failed(self._lifeline.reason) from error
        finally:
            cut.cancel()

    async def _guard(self, device: Path, keeping: asyncio.Task[None]) -> int:
        waits = {
            "dead": keeping,
            "end": asyncio.create_task(self._asked_to_end.wait()),
            "cut": asyncio.create_task(self._asked_to_cut.wait()),
            "client": asyncio.create_task(self._carrier.client_gone.wait()),
        }
        try:
            while True:
                await asyncio.wait(waits.values(), return_when=asyncio.FIRST_COMPLETED)
                if keeping.done():
                    keeping.result()
                    return await self._cut_off(device, self._lifeline.reason)
                if self._asked_to_cut.is_set():
                    return await self._cut_off(device, self._why_cut)
                if self._way.relayed and self._carrier.client_gone.is_set():
                    return await self._cut_off(device, f"{self._way.name} ended")
                if not self._in_use(device):
                    return await self._give_back(device, keeping)
                # A detach was requested, but the device is in use. Check again shortly.
                del waits["end"]
                waits["end"] = asyncio.create_task(asyncio.sleep(IN_USE_LOOK_S, True))
        finally:
            for wait in waits.values():
                wait.cancel()
            await asyncio.gather(*waits.values(), return_exceptions=True)

    def _in_use(self, device: Path) -> bool:
        if stack.mounts_of(self._machine.mounts(), str(device)):
            return True
        return self._machine.is_claimed(str(device))

    async def _give_back(self, device: Path, keeping: asyncio.Task[None]) -> int:
        """Detach the device cleanly, retrying as often as necessary.

        Monitoring continues meanwhile. If the daemon is gone, a process that has the device open
        would otherwise block forever.
        """
        self._note(replace(self._record, phase=Phase.ENDING))
        cut = asyncio.create_task(self._asked_to_cut.wait())
        try:
            while True:
                giving = asyncio.create_task(asyncio.to_thread(self._way.detach, device))
                await asyncio.wait([giving, cut, keeping], return_when=asyncio.FIRST_COMPLETED)
                if not giving.done():
                    return await self._cut_off_giving(device, giving, keeping)
                try:
                    giving.result()
                    break
                except OSError as error:
                    # The failed pages are no longer dirty, so a retry would not write them.
                    reason = f"it could not be flushed ({error.strerror or error})"
                    return await self._cut_off(device, reason)
                except ReplError as error:
                    # A process has opened the device in the meantime. Wait for it and retry.
                    _log.warning("%s %s.", error.what, error.why)
        finally:
            cut.cancel()
        _log.info("%s was detached from %s.", self._order.volume, device)
        return 0

    async def _cut_off_giving(
        self, device: Path, giving: asyncio.Task[None], keeping: asyncio.Task[None]
    ) -> int:
        """Force-detach a device whose clean detach is blocked in a flush.

        The flushing thread cannot be cancelled, but its I/O can be failed.
        """
        reason = self._why_cut
        if keeping.done():
            keeping.result()
            reason = self._lifeline.reason
        status = await self._cut_off(device, reason)
        try:
            await giving
        except (OSError, ReplError) as error:
            _log.warning("%s was not flushed: %s.", device, error)
        return status

    async def _cut_off(self, device: Path, reason: str) -> int:
        volume = self._order.volume
        self._is_cut_off = True
        self._note(replace(self._record, phase=Phase.ENDING, frozen=reason))
        _log.error("%s is force-detached from %s: %s.", volume, device, reason)
        self._carrier.drop_client()
        await asyncio.to_thread(cut_off, self._way, self._machine, device)
        return CUT_OFF_EXIT_STATUS

    def _changed(self) -> None:
        """Save in the record whether I/O is frozen, and log each change once."""
        if self._is_cut_off or self._lifeline.reason == self._record.frozen:
            return
        if self._lifeline.connected:
            _log.info("%s has resumed: the daemon serves it again.", self._order.volume)
        else:
            _log.warning("%s is frozen: %s.", self._order.volume, self._lifeline.reason)
        self._note(replace(self._record, frozen=self._lifeline.reason))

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


def protect_process() -> None:
    """Exempt this process from write-back throttling, and make the OOM killer prefer others.

    Throttling could block the monitor on its own device. The program that serves the device
    inherits both settings. Both need root, and a failure is ignored.
    """
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_IO_FLUSHER, 1, 0, 0, 0)
    with contextlib.suppress(OSError):
        Path("/proc/self/oom_score_adj").write_text(OOM_SCORE_ADJUST)
