"""Calls of the Proxmox plugin in taint mode, as Proxmox's daemons make them.

The Perl modules in this folder stand in for Proxmox's own. Each call is one process.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.daemon import ROOT
from tests.support.patience import PATIENCE

PLUGIN_FOLDER = ROOT / "deploy/proxmox"
_HERE = Path(__file__).parent
_DEADLINE_S = 150 * PATIENCE


class PluginError(Exception):
    """A method has died. `code` is that at the end of its text, or ""."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        found = re.search(r"\[([A-Z_]+)\]$", text)
        self.code = found[1] if found else ""


class TaskEnded(PluginError):
    """The plugin has ended its process, which Proxmox cannot ignore."""


@dataclass
class ProxmoxCluster:
    """What Proxmox's cluster filesystem says on all nodes."""

    #: By guest id: the `node` that has its configuration, its `type`, `lock` and `config`.
    guests: dict[int, dict[str, str | None]] = field(default_factory=dict)
    has_quorum: bool = True
    #: By volume id: the size that its storage reports. For other volumes, the query fails.
    volume_bytes: dict[str, int] = field(default_factory=dict)


@dataclass
class Storage:
    """One storage, as the plugin on one node sees it."""

    node: str
    control: Path
    #: The folder that has `replctl`.
    programs: Path = Path("/nonexistent")
    proxmox: ProxmoxCluster = field(default_factory=ProxmoxCluster)
    name: str = "repl"
    options: dict[str, Any] = field(default_factory=lambda: {"shared": 1})
    api_version: int = 0
    #: The folder for the storage's lock and the plugin's records, which all nodes share.
    lock_folder: Path | None = None
    #: The process that stands for the host's init.
    host_pid: int = field(default_factory=os.getpid)
    #: What calls the plugin: a "worker", a command ("cli"), or pvedaemon itself ("priv").
    process: str = "worker"
    #: The part of Proxmox that makes the calls, if it matters. `%callers` in call.pl has the names.
    caller: str = ""

    @property
    def config(self) -> dict[str, Any]:
        return {"type": "repl", "repl-socket": str(self.control), **self.options}

    def answer(
        self,
        method: str,
        *arguments: Any,
        migrated_from: str = "",
        aborts_wait: bool = False,
        frees_result: bool = False,
        returns_path: bool = False,
        asks_path_first: bool = False,
        overtaken_by: str = "",
        overtakes_snapshot: bool = False,
        pauses_before: str = "",
        pauses_at: Sequence[str] = (),
        times_out_after: str = "",
        repetitions: int = 1,
        then: Sequence[Sequence[Any]] = (),
    ) -> dict[str, Any]:
        """Call a method, and return the answer of `call.pl`. Raises PluginError.

        Its `notes` are the lines that the method has printed.

        aborts_wait: a user stops the task as the method begins to wait for the cluster.
        frees_result: the same task deletes the disk that `alloc_image` has returned.
        returns_path: the same task then asks for the disk's path.
        asks_path_first: it asks before the activation, as a guest's start in Proxmox VE 8 does.
        overtaken_by: the task resolves the path from `map_volume` to a device's number, which is
            the result. Another task then calls this method for the disk, without a snapshot.
        overtakes_snapshot: that task calls it for the same snapshot instead.
        pauses_before: the end of a request's route, or a command of `replctl`.
        pauses_at: the FIFOs to wait at, one before each of the first such requests. A line of JSON
            in one replaces the guests that the task sees.
        times_out_after: the route whose answer is missed, because the storage's lock times out.
        then: the task's further steps. Each is a method with its arguments, or a FIFO to wait at.
            With "return", the function of Proxmox that has made the calls returns.
        """
        request = {
            "method": method,
            "arguments": arguments,
            "storage": self.name,
            "node": self.node,
            "lock_path": str(self.lock_folder / f"{self.name}.lock")
            if self.lock_folder
            else os.devnull,
            "records_folder": str((self.lock_folder or self.control.parent) / "proxmox-records"),
            "frees_result": int(frees_result),
            "returns_path": int(returns_path),
            "asks_path_first": int(asks_path_first),
            "overtaken_by": overtaken_by,
            "overtakes_snapshot": int(overtakes_snapshot),
            "host_pid": self.host_pid,
            "guests": self.proxmox.guests,
            "volume_bytes": self.proxmox.volume_bytes,
            "has_quorum": int(self.proxmox.has_quorum),
            "path": f"{self.programs}:/usr/sbin:/usr/bin:/sbin:/bin",
            "api_version": self.api_version,
            "aborts_wait": int(aborts_wait),
            "pauses_before": pauses_before,
            "pauses_at": pauses_at,
            "times_out_after": times_out_after,
            "repetitions": repetitions,
            "then": then,
            "process": self.process,
            "caller": self.caller,
        }
        environment = dict(os.environ)
        if migrated_from:
            environment["PVE_MIGRATED_FROM"] = migrated_from
        done = subprocess.run(
            ["perl", "-T", f"-I{PLUGIN_FOLDER}", f"-I{_HERE}", str(_HERE / "call.pl")],
            input=json.dumps(request),
            capture_output=True,
            text=True,
            env=environment,
            timeout=_DEADLINE_S,
            check=False,
        )
        # The plugin's own notes have this prefix. Any other line is a warning from Perl.
        strays = [line for line in done.stderr.splitlines() if not line.startswith("repl: ")]
        if done.returncode == 1 and not strays:
            raise TaskEnded(done.stderr.strip())
        assert not done.returncode and not strays, done.stderr
        answer: dict[str, Any] = json.loads(done.stdout)
        if "error" in answer:
            raise PluginError(answer["error"])
        return answer | {"notes": done.stderr.splitlines()}

    def call(self, method: str, *arguments: Any, **options: Any) -> list[Any]:
        """Call a method, and return its results."""
        return list(self.answer(method, *arguments, **options)["results"])

    def on_storage(self, method: str, *arguments: Any, **options: Any) -> list[Any]:
        """Call a method whose first arguments are the storage's name and its configuration."""
        return self.call(method, self.name, self.config, *arguments, **options)

    def on_disk(self, method: str, *arguments: Any) -> list[Any]:
        """Call a method that takes those two in the opposite order."""
        return self.call(method, self.config, self.name, *arguments)

    def alloc(self, guest: int, size_kib: int = 4096, name: str | None = None) -> str:
        return str(self.on_storage("alloc_image", guest, "raw", name, size_kib)[0])

    def make_base(self, disk: str) -> str:
        return str(self.on_storage("create_base", disk)[0])

    def clone(self, disk: str, guest: int, snapshot: str | None = None) -> str:
        """Make a linked clone. Proxmox activates the source first, although it does not read it."""
        self.activate(disk, snapshot)
        return str(self.on_disk("clone_image", disk, guest, snapshot)[0])

    def free(self, disk: str) -> None:
        self.on_storage("free_image", disk, 0, "raw")

    def activate(self, disk: str, snapshot: str | None = None, migrated_from: str = "") -> Path:
        """Activate a disk, and return its path."""
        options = {"migrated_from": migrated_from, "returns_path": True}
        return Path(self.on_storage("activate_volume", disk, snapshot, {}, {}, **options)[0])

    def deactivate(self, disk: str, snapshot: str | None = None) -> None:
        self.on_storage("deactivate_volume", disk, snapshot, {})

    def path(self, disk: str, snapshot: str | None = None) -> Path:
        return Path(self.call("path", self.config, disk, self.name, snapshot)[0])

    def sizes(self, guest: int | None = None) -> dict[str, int]:
        """Return the listed disks' sizes, by their names."""
        (images,) = self.on_storage("list_images", guest, None, {})
        return {each["volid"].removeprefix(f"{self.name}:"): each["size"] for each in images}
