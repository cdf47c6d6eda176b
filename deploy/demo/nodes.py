"""Two `repld` on loopback as an operator would run them, for the demonstration.

Owns their folder, configuration files and processes. Every daemon is its own process group, so that
a kill takes its workers with it.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

from repl.api.client import Client
from repl.messages.errors import ReplError

ROOT = Path(__file__).resolve().parent.parent.parent
VOLUME = "r0"
VOLUME_BYTES = 256 << 20

START_DEADLINE_S = 20.0
STATE_DEADLINE_S = 45.0
COMMAND_DEADLINE_S = 50.0
POLL_PAUSE_S = 0.05

_T = TypeVar("_T")


class DemoFailed(Exception):
    """Something did not go as promised; the text says what."""


def installed_command(name: str, module: str) -> list[str]:
    """Return how to run one of our commands: the installed script, or its module where none is."""
    script = Path(sys.executable).parent / name
    return [str(script)] if script.exists() else [sys.executable, "-m", module]


REPLD = installed_command("repld", "repl.node.main")
REPLCTL = installed_command("replctl", "repl.cli.main")


def wait_until(seen: Callable[[], _T], what: str, deadline_s: float = STATE_DEADLINE_S) -> _T:
    """Poll until `seen` returns something true; return that. Raises DemoFailed naming `what`."""
    deadline = time.monotonic() + deadline_s
    while not (found := seen()):
        if time.monotonic() > deadline:
            raise DemoFailed(f"{what}: not within {deadline_s:g} s")
        time.sleep(POLL_PAUSE_S)
    return found


def _quoted(text: object) -> str:
    return json.dumps(str(text), ensure_ascii=False)


class DemoNode:
    """One node: alpha or beta. `configure` it before its start."""

    def __init__(self, folder: Path, name: str, port: int, web_port: int) -> None:
        self.name = name
        self.folder = folder / name
        self.address = f"127.0.0.1:{port}"
        self.web_address = f"127.0.0.1:{web_port}"
        self.config = self.folder / "repld.toml"
        self.backing = self.folder / f"{VOLUME}.img"
        self.control = self.folder / "repld.sock"
        self.nbd_socket = self.folder / "nbd.sock"
        self.log = self.folder / "repld.log"
        self.mount_point = self.folder / "data"
        #: Where a snapshot is mounted.
        self.old_files = self.folder / "old"
        self.process: subprocess.Popen[bytes] | None = None
        self.mount_point.mkdir(parents=True)

    def configure(self, peer: DemoNode, failover: Sequence[str], *, mounts: bool) -> None:
        """Write the configuration. `failover` has the lines of that table."""
        lines = [
            *("[node]", f'name = "{self.name}"', f'listen = "{self.address}"'),
            f'web = "{self.web_address}"',
            f"state_dir = {_quoted(self.folder / 'state')}",
            f"control = {_quoted(self.control)}",
            *("[nbd]", f"socket = {_quoted(self.nbd_socket)}"),
            *("[failover]", *failover),
            *(f"[peers.{peer.name}]", f'address = "{peer.address}"'),
            *(f"[volumes.{VOLUME}]", f"size = {VOLUME_BYTES}", f'peers = ["{peer.name}"]'),
            f"backing = {_quoted(self.backing)}",
            *([f"start = [{_quoted(f'mount:{self.mount_point}')}]"] if mounts else []),
        ]
        self.config.write_text("\n".join(lines) + "\n")

    @property
    def uri(self) -> str:
        return f"nbd+unix:///{VOLUME}?socket={self.nbd_socket}"

    def start(self) -> None:
        """Start repld, and do not wait for it."""
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*REPLD, "--config", str(self.config)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=ROOT,
                start_new_session=True,
            )

    def wait_answering(self) -> None:
        process = self.process
        assert process is not None

        def answers() -> bool:
            if process.poll() is not None:
                raise DemoFailed(f"repld on {self.name} ended with status {process.returncode}")
            with contextlib.suppress(DemoFailed):
                return self.volume()["problem"] is None
            return False

        wait_until(answers, f"repld on {self.name} answers", START_DEADLINE_S)

    def kill(self) -> None:
        """SIGKILL the daemon and its workers at once, and fail every request to its device.

        The device's monitor outlives the daemon, which it would not do on a machine that dies.
        """
        if self.process is not None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
            self.process = None
        if self.is_attached:
            self.try_ctl("detach", VOLUME, "--force")
        if self.old_files.is_mount():
            self.try_ctl("snapshot", "umount", str(self.old_files))

    @property
    def is_attached(self) -> bool:
        return (self.folder / "attached" / VOLUME).exists()

    def stop(self) -> None:
        """Stop cleanly. Raises DemoFailed if it does not end, or not with status 0."""
        assert self.process is not None
        self.process.terminate()
        try:
            status = self.process.wait(START_DEADLINE_S)
        except subprocess.TimeoutExpired:
            raise DemoFailed(f"repld on {self.name} does not stop") from None
        self.process = None
        if status != 0:
            raise DemoFailed(f"repld on {self.name} stopped with status {status}")

    def try_ctl(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run replctl on this node, whatever comes of it."""
        return subprocess.run(
            [*REPLCTL, "--socket", str(self.control), *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            cwd=ROOT,
            # Out of reach of a second Ctrl-C, which must not interrupt the taking down.
            start_new_session=True,
            timeout=COMMAND_DEADLINE_S,
            check=False,
        )

    def ctl(self, *arguments: str) -> str:
        """Run replctl, which must succeed."""
        done = self.try_ctl(*arguments)
        if done.returncode != 0:
            raise DemoFailed(
                f"replctl {' '.join(arguments)} on {self.name} ended with {done.returncode}:\n"
                f"{done.stdout}{done.stderr}"
            )
        return done.stdout

    def wait(self, state: str) -> None:
        """Wait until the volume is in a state that `replctl wait` knows."""
        self.ctl("wait", VOLUME, "--for", state, "--timeout", f"{STATE_DEADLINE_S:g}")

    def events(self, *codes: str) -> list[str]:
        """Return the volume's events that have one of these codes, each as a line."""
        events = self._ask(lambda client: list(client.events(None, VOLUME, follow=False)))
        return [f"{each['code']}: {each['text']}" for each in events if each["code"] in codes]

    def volume(self) -> dict[str, Any]:
        """Return the volume's object of `replctl --json status`."""
        return self._ask(lambda client: client.volume(VOLUME))

    def _ask(self, question: Callable[[Client], _T]) -> _T:
        """Use the control API. A `replctl` for each poll would take most of the processor time."""
        try:
            return question(Client(str(self.control)))
        except ReplError as error:
            raise DemoFailed(f"{self.name}: {error.what} ({error.why})") from None

    def peer(self) -> dict[str, Any]:
        (peer,) = self.volume()["peers"]
        assert isinstance(peer, dict)
        return peer
