"""One real `repld` on loopback and the `replctl` that talks to it: start, stop, kill, ask, wait.

The daemon is its own session and process group, so that `kill` takes it and all its workers at
once. The page cache survives that: it is a crash of processes, not a loss of power.

Waits poll with a deadline; a missed deadline says what was awaited, what was seen last, and how the
log ends.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from repl.api.client import Client
from repl.messages.errors import ReplError
from tests.support import preloaded
from tests.support.patience import PATIENCE

ROOT = Path(__file__).resolve().parents[2]

MIB = 1 << 20
DEFAULT_SIZE_BYTES = 64 * MIB
#: For a daemon to open its control socket, and for one command to be answered.
START_DEADLINE_S = 30.0 * PATIENCE
COMMAND_DEADLINE_S = 60.0 * PATIENCE
STOP_DEADLINE_S = 30.0 * PATIENCE
#: For a state to come: reconnects, timeouts of seconds, resyncs of small volumes, a busy machine.
STATE_DEADLINE_S = 60.0 * PATIENCE
#: A timeout that a test sets is part of its scenario, and stays.
PATIENT_TIMEOUTS = (
    {} if PATIENCE == 1 else {"peer_timeout_s": 5 * PATIENCE, "worker_timeout_s": 10 * PATIENCE}
)
POLL_PAUSE_S = 0.03
#: A long wait looks less often, down to this: each look costs both a daemon and its worker a turn.
POLL_PAUSE_MAX_S = 0.25
LOG_TAIL_LINES = 40
CAPTURED = {
    "stdin": subprocess.DEVNULL,
    "stdout": subprocess.PIPE,
    "stderr": subprocess.PIPE,
    "text": True,
}

_T = TypeVar("_T")
Json = dict[str, Any]


class DeadlineMissed(AssertionError):
    """An awaited state did not come; the text says what was seen instead."""


def wait_for(
    seen: Callable[[], _T | None], deadline_s: float = STATE_DEADLINE_S, what: str = ""
) -> _T:
    """Poll `seen` until it returns something true; return that. Raises `DeadlineMissed`.

    An AssertionError or a failed command inside `seen` counts as "not yet" and is shown at the end.
    """
    began = time.monotonic()
    deadline = began + deadline_s
    last: object = None
    while True:
        try:
            value = seen()
            if value:
                return value
            last = value
        except (AssertionError, CommandFailed, OSError) as error:
            last = error
        if time.monotonic() >= deadline:
            raise DeadlineMissed(f"not within {deadline_s:g} s: {what or seen}; last seen: {last}")
        time.sleep(min(POLL_PAUSE_MAX_S, max(POLL_PAUSE_S, (time.monotonic() - began) / 16)))


def listens(path: Path) -> bool:
    """Return whether a Unix socket accepts connections. Its file appears before it does."""
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0


class CommandFailed(AssertionError):
    """A `replctl` that was expected to succeed did not."""


def start(command: list[str], **options: Any) -> subprocess.Popen[Any]:
    """Start a process. It is forked from a loaded interpreter where that makes no difference."""
    return preloaded.popen(command, **options) or subprocess.Popen(command, **options)


def finish(child: subprocess.Popen[str], deadline_s: float) -> subprocess.CompletedProcess[str]:
    """Wait for a process that was started with `CAPTURED`. Raises TimeoutExpired, and kills it."""
    with child:
        try:
            out, err = child.communicate(timeout=deadline_s)
        finally:
            child.kill()
    return subprocess.CompletedProcess(child.args, child.returncode, out, err)


class _Ports:
    """Hands out loopback ports below the kernel's ephemeral range, where no outgoing connection can
    take one between the choice and its use."""

    FIRST, LAST = 15000, 32000

    def __init__(self) -> None:
        # Each worker of a test run has a part of its own, or it could take the port of another's
        # daemon while that restarts.
        workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
        index = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % workers
        span = (self.LAST - self.FIRST) // workers
        self._first, self._end = self.FIRST + index * span, self.FIRST + (index + 1) * span
        self._next = self._first + (os.getpid() * 97) % span

    def take(self) -> int:
        for _ in range(self._end - self._first):
            port = self._next
            self._next = port + 1 if port + 1 < self._end else self._first
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                try:
                    probe.bind(("127.0.0.1", port))
                except OSError:
                    continue
            return port
        raise OSError("no free port on loopback")


PORTS = _Ports()


def process_group_members(group: int) -> list[int]:
    """Return the living processes (zombies aside) of a process group."""
    members = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit():
            continue
        try:
            # The command's name may hold spaces and brackets; what follows its last one is regular.
            fields = (entry / "stat").read_text().rpartition(")")[2].split()
        except OSError:
            continue
        if int(fields[2]) == group and fields[0] not in "ZX":
            members.append(int(entry.name))
    return members


@dataclass(frozen=True)
class VolumeSpec:
    """A volume as both nodes configure it."""

    name: str = "r0"
    size_bytes: int = DEFAULT_SIZE_BYTES
    #: Further lines of its table.
    options: tuple[str, ...] = ()


def _cache_lines(volume: VolumeSpec) -> list[str]:
    """Return the `cache` key that `REPL_TEST_CACHE` asks for, unless the volume has its own."""
    mode = os.environ.get("REPL_TEST_CACHE")
    has_own = any(line.startswith("cache ") for line in volume.options)
    return [f'cache = "{mode}"'] if mode and not has_own else []


@dataclass(frozen=True)
class Place:
    """Where a node is on the network: its address, and the process whose network it shares."""

    address: str = "127.0.0.1"
    #: None: this machine's own network.
    network_of_pid: int | None = None


@dataclass
class Node:
    """One `repld`: its folder, its configuration and its process."""

    name: str
    folder: Path
    volumes: tuple[VolumeSpec, ...] = (VolumeSpec(),)
    peer_port: int = field(default_factory=PORTS.take)
    nbd_port: int = field(default_factory=PORTS.take)
    #: Peer's name and port; None for a node alone.
    peer: tuple[str, int] | None = None
    place: Place = Place()
    peer_address: str = "127.0.0.1"
    timeouts: dict[str, float] = field(default_factory=dict)
    #: Lines for the `[nbd]` table.
    nbd_options: tuple[str, ...] = ()
    #: Lines for the `[failover]` table.
    failover: tuple[str, ...] = ()
    #: A folder with NAME.crt, NAME.key and ca.crt: the peers speak TLS then.
    tls_folder: Path | None = None
    #: Where the backing files are, if not in `folder`.
    disk_folder: Path | None = None
    #: Where the control socket is, if not in `folder`.
    run_folder: Path | None = None
    #: The checkout whose `repld` and `replctl` are run.
    root: Path = ROOT
    python: str = sys.executable
    process: subprocess.Popen[bytes] | None = None
    #: Every process group this node ever had; all of them must be empty at the end.
    groups: list[int] = field(default_factory=list)

    @property
    def control(self) -> Path:
        return (self.run_folder or self.folder) / "repld.sock"

    @property
    def nbd_socket(self) -> Path:
        return self.folder / "nbd.sock"

    @property
    def config_path(self) -> Path:
        return self.folder / "repld.toml"

    @property
    def log_path(self) -> Path:
        return self.folder / "repld.log"

    @property
    def state_dir(self) -> Path:
        return self.folder / "state"

    def backing(self, volume: str = "r0") -> Path:
        return (self.disk_folder or self.folder) / f"{volume}.img"

    def uri(self, volume: str = "r0") -> str:
        """NBD URI over the Unix socket."""
        return f"nbd+unix:///{volume}?socket={self.nbd_socket}"

    def tcp_uri(self, volume: str = "r0") -> str:
        return f"nbd://127.0.0.1:{self.nbd_port}/{volume}"

    # -- configuration ---------------------------------------------------------------------------

    def config_text(self) -> str:
        """Return the TOML for this node; tests of bad input change it before writing it."""
        lines = [
            "[node]",
            f'name = "{self.name}"',
            f'state_dir = "{self.state_dir}"',
            f'control = "{self.control}"',
            f'listen = "{self.place.address}:{self.peer_port}"',
            *(["insecure = true"] if self.place.network_of_pid is not None else []),
            "",
            "[nbd]",
            f'socket = "{self.nbd_socket}"',
            f'listen = "127.0.0.1:{self.nbd_port}"',
            *self.nbd_options,
            "",
        ]
        if timeouts := PATIENT_TIMEOUTS | self.timeouts:
            lines += ["[timeouts]", *(f"{key} = {value}" for key, value in timeouts.items())]
            lines.append("")
        if self.failover:
            lines += ["[failover]", *self.failover, ""]
        if self.tls_folder is not None:
            place, name = self.tls_folder, self.name
            files = {"certificate": f"{name}.crt", "key": f"{name}.key", "authority": "ca.crt"}
            lines += ["[tls]", *(f'{key} = "{place / file}"' for key, file in files.items()), ""]
        if self.peer is not None:
            lines += [
                f"[peers.{self.peer[0]}]",
                f'address = "{self.peer_address}:{self.peer[1]}"',
                "",
            ]
        for volume in self.volumes:
            peers = f'["{self.peer[0]}"]' if self.peer is not None else "[]"
            lines += [
                f"[volumes.{volume.name}]",
                *_cache_lines(volume),
                f"size = {volume.size_bytes}",
                f'backing = "{self.backing(volume.name)}"',
                f"peers = {peers}",
                *volume.options,
                "",
            ]
        return "\n".join(lines)

    def write_config(self, text: str | None = None) -> None:
        self.folder.mkdir(exist_ok=True)
        self.config_path.write_text(text if text is not None else self.config_text())

    # -- the process -----------------------------------------------------------------------------

    def start(self, *, wait: bool = True) -> None:
        """Start `repld` and wait until its control socket answers."""
        assert self.process is None, f"{self.name} runs already"
        if not self.config_path.exists():
            self.write_config()
        with self.log_path.open("ab") as log:
            self.process = self.popen(
                self.repld_command(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.root,
                start_new_session=True,
            )
        self.groups.append(self.process.pid)
        if wait:
            self.wait_answering()

    def popen(self, command: list[str], **options: Any) -> subprocess.Popen[Any]:
        """Start a process on this node's machine."""
        return start(command, **options)

    def repld_command(self) -> list[str]:
        enter = []
        if self.place.network_of_pid is not None:
            # The network only: files, and so the control and NBD sockets, stay in reach.
            enter = ["nsenter", "-t", str(self.place.network_of_pid), "-n"]
        return [*enter, self.python, "-m", "repl.node.main", "--config", str(self.config_path)]

    def wait_answering(self) -> None:
        def answers() -> bool:
            process = self.process
            assert process is not None
            status = process.poll()
            if status is not None:
                raise RuntimeError(f"repld {self.name} exited with {status}\n{self.log_tail()}")
            return bool(self.status())

        wait_for(answers, START_DEADLINE_S, f"repld {self.name} answers\n{self.log_tail()}")

    def run_to_exit(self, deadline_s: float = START_DEADLINE_S) -> subprocess.CompletedProcess[str]:
        """Run `repld` where it is expected to refuse; return its exit status and words."""
        process = self.popen(
            self.repld_command(), cwd=self.root, start_new_session=True, **CAPTURED
        )
        self.groups.append(process.pid)
        try:
            out, err = process.communicate(timeout=deadline_s)
        except subprocess.TimeoutExpired:
            _signal_group(process.pid, signal.SIGKILL)
            out, err = process.communicate()
            raise DeadlineMissed(f"repld {self.name} did not exit; it said:\n{err}") from None
        return subprocess.CompletedProcess(process.args, process.returncode, out, err)

    def stop(self) -> int:
        """Stop cleanly (SIGTERM), wait, and return the exit status."""
        self.begin_stop()
        return self.await_exit()

    def begin_stop(self) -> None:
        """Ask for a clean stop and do not wait for it."""
        assert self.process is not None, f"{self.name} does not run"
        self.process.terminate()

    def await_exit(self) -> int:
        process = self.process
        assert process is not None
        try:
            status = process.wait(STOP_DEADLINE_S)
        except subprocess.TimeoutExpired:
            raise DeadlineMissed(f"{self.name} does not stop\n{self.log_tail()}") from None
        wait_for(
            lambda: not process_group_members(process.pid),
            what=f"workers of {self.name} end with it",
        )
        self.process = None
        return status

    def kill(self) -> None:
        """SIGKILL the daemon and its workers at once and wait until none is left."""
        group = self.begin_kill()
        wait_for(lambda: not process_group_members(group), what=f"{self.name} is dead")

    def begin_kill(self) -> int:
        """SIGKILL them all and wait for the daemon alone, as a worker may hang in its disk; return
        their process group."""
        process = self.process
        assert process is not None, f"{self.name} does not run"
        _signal_group(process.pid, signal.SIGKILL)
        process.wait(STOP_DEADLINE_S)
        self.process = None
        return process.pid

    def freeze(self) -> None:
        """SIGSTOP the daemon and its workers at once: it runs no more, but its sockets stay."""
        assert self.process is not None, f"{self.name} does not run"
        _signal_group(self.process.pid, signal.SIGSTOP)

    def thaw(self) -> None:
        """SIGCONT after `freeze`: it goes on where it was, not knowing that time has passed."""
        assert self.process is not None, f"{self.name} does not run"
        _signal_group(self.process.pid, signal.SIGCONT)

    def worker_pid(self, volume: str = "r0") -> int:
        pid = int(wait_for(lambda: self.volume(volume)["worker_pid"], what="the worker exists"))
        assert pid > 0
        return pid

    def signal_worker(self, number: signal.Signals, volume: str = "r0") -> int:
        """Send a signal to one volume's worker; return its process id."""
        pid = self.worker_pid(volume)
        os.kill(pid, number)
        return pid

    def clean_up(self) -> list[int]:
        """Kill whatever is left of this node; return the processes that resisted."""
        for group in self.groups:
            _signal_group(group, signal.SIGKILL)
        if self.process is not None:
            self.process.wait(STOP_DEADLINE_S)
            self.process = None
        with contextlib.suppress(DeadlineMissed):
            wait_for(lambda: not self._survivors(), 10.0)
        return self._survivors()

    def _survivors(self) -> list[int]:
        return [pid for group in self.groups for pid in process_group_members(group)]

    def log_text(self) -> str:
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def wait_logged(self, text: str) -> None:
        """Wait until the log has the text. A thread writes it, so it can lag behind the status."""
        wait_for(lambda: text in self.log_text(), what=f"{self.name} logs {text}")

    def log_tail(self, lines: int = LOG_TAIL_LINES) -> str:
        tail = "\n".join(self.log_text().splitlines()[-lines:])
        return f"--- end of {self.name}'s log\n{tail}\n---"

    # -- the operator ----------------------------------------------------------------------------

    def ctl(
        self, *arguments: str, deadline_s: float = COMMAND_DEADLINE_S
    ) -> subprocess.CompletedProcess[str]:
        """Run `replctl` against this node and return what it said, whatever it was."""
        command = [self.python, "-m", "repl.cli.main", "--socket", str(self.control), *arguments]
        return finish(start(command, cwd=self.root, **CAPTURED), deadline_s)

    def ctl_ok(self, *arguments: str) -> str:
        """Run `replctl`, which must succeed; return its standard output."""
        done = self.ctl(*arguments)
        if done.returncode != 0:
            raise CommandFailed(
                f"replctl {' '.join(arguments)} on {self.name} exited with {done.returncode}:\n"
                f"{done.stdout}{done.stderr}\n{self.log_tail()}"
            )
        return done.stdout

    def status(self) -> Json:
        """Return the object of `replctl --json status`, asked as it asks: by a process for each
        look, waiting for a state would cost more processor time than reaching it."""
        try:
            return Client(str(self.control)).status()
        except ReplError as error:
            raise CommandFailed(f"{self.name} shows no status: {error}") from error

    def volume(self, volume: str = "r0") -> Json:
        for entry in self.status()["volumes"]:
            if entry["name"] == volume:
                assert isinstance(entry, dict)
                return entry
        raise AssertionError(f"{self.name} shows no volume {volume}")

    def peer_of(self, volume: str = "r0") -> Json:
        """Return what this node's status says of the volume's one peer."""
        (peer,) = self.volume(volume)["peers"]
        assert isinstance(peer, dict)
        return peer

    def events(self, code: str) -> list[Json]:
        """Return the fields of each event with this code, oldest first."""
        found = Client(str(self.control)).events(None, None, follow=False)
        return [event["fields"] for event in found if event["code"] == code]

    def link_code(self, volume: str = "r0") -> str | None:
        """Return the code of what keeps this node from its peer, if anything does."""
        return (self.peer_of(volume).get("link_problem") or {}).get("code")

    def promote(self, volume: str = "r0", *options: str) -> None:
        self.ctl_ok("promote", volume, *options)

    def wait_volume(
        self,
        condition: Callable[[Json], object],
        what: str,
        volume: str = "r0",
        deadline_s: float = STATE_DEADLINE_S,
    ) -> Json:
        """Wait until the volume's status satisfies `condition`; return that status."""
        last: Json = {}

        def seen() -> Json | None:
            nonlocal last
            last = self.volume(volume)
            return last if condition(last) else None

        try:
            return wait_for(seen, deadline_s, f"{self.name}: {what}")
        except DeadlineMissed as missed:
            shown = json.dumps(last, indent=1)
            raise DeadlineMissed(f"{missed}\n{shown}\n{self.log_tail()}") from None

    def wait_alone(self, volume: str = "r0") -> Json:
        """Wait until this node has noticed that its peer is gone."""
        return self.wait_volume(
            lambda v: v["peers"][0]["connection_state"] != "connected",
            "has noticed the loss",
            volume,
        )

    def wait_closed(self, volume: str = "r0") -> Json:
        """Wait until the worker has said why it cannot open the volume."""
        return self.wait_volume(
            lambda v: v["problem"] and v["problem"]["code"] != "WORKER_SILENT",
            "says why it is closed",
            volume,
        )

    def wait_open(self, volume: str = "r0") -> Json:
        return self.wait_volume(lambda v: not v["problem"], "is open", volume)

    def wait_primary(self, volume: str = "r0") -> Json:
        return self.wait_volume(
            lambda v: v["role"] == "primary" and v["serving"], "is primary and serves", volume
        )


def _signal_group(group: int, number: signal.Signals) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(group, number)
