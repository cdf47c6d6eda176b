"""The arguments of `replctl mount`, and the commands that follow a failed one."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

from repl.attach.host import shell
from repl.attach.monitor.daemon_liveness import DEAD_AFTER_S


@dataclass(frozen=True, slots=True)
class MountRequest:
    """The arguments of `replctl mount`."""

    volume: str
    directory: str
    mkfs: str = ""
    options: str = ""
    promote: bool = False
    peer_dead: str | None = None
    dead_after_s: float = DEAD_AFTER_S
    driver: str = ""
    #: Succeed if the volume is already mounted on this directory.
    if_needed: bool = False
    #: Mount even if that hides files in the directory.
    allow_nonempty: bool = False
    #: The NBD socket to use in place of the one for users. Only the daemon sets it.
    address: str = ""

    def command(self, **changes: Any) -> str:
        """Return this command line with some fields changed."""
        request = replace(self, **changes)
        words = ["replctl", "mount", request.volume, request.directory]
        words += ["--promote"] if request.promote else []
        words += ["--peer-dead", request.peer_dead] if request.peer_dead else []
        words += ["--mkfs", request.mkfs] if request.mkfs else []
        words += ["--options", request.options] if request.options else []
        words += ["--if-needed"] if request.if_needed else []
        words += ["--allow-nonempty"] if request.allow_nonempty else []
        return shell.command(*words, *request.attach_flags)

    @property
    def attach_flags(self) -> list[str]:
        """The flags that `mount` shares with `attach`."""
        flags = ["--way", self.driver] if self.driver else []
        if self.dead_after_s != DEAD_AFTER_S:
            flags += ["--dead-after", str(self.dead_after_s)]
        return flags


@dataclass(frozen=True, slots=True)
class Attempt:
    """A `mount` that has come as far as the device.

    If it fails, it undoes its own promotion and attachment. Its advice starts from that state.
    """

    request: MountRequest
    device: str
    promoted: bool
    attached: bool

    def again(self, **changes: Any) -> str:
        """Return the command for another try.

        It leaves out --mkfs, since a filesystem that was made stays. It leaves out --peer-dead,
        since the promotion has recorded that, and the peer may be back by now.
        """
        return self.request.command(**{"mkfs": "", "peer_dead": None, **changes})

    def with_device(self, *commands: str) -> str:
        """Return a line that attaches the volume as $D, runs commands, and leaves it attached."""
        volume = self.request.volume
        attach = shell.command("replctl", "attach", volume, *self.request.attach_flags)
        promote = f"replctl promote {volume}" if self.promoted else ""
        return shell.chain(promote, f"D=$({attach})", *commands)

    def repairing(self, checker: str) -> str:
        """Return a line that runs a checker on the device, and then mounts again."""
        # A checker that has repaired something exits non-zero, so let the next mount decide.
        after = f"replctl detach {self.request.volume}" if self.attached else "true"
        return self.with_device(f"{{ {checker} $D; {after}; }}", self.again())

    def clearing(self) -> str:
        """Return a line that fills the whole volume with zeroes.

        Signatures are cleared first, since blkdiscard asks about them.
        """
        detach = f"replctl detach {self.request.volume}" if self.attached else ""
        return self.with_device("wipefs -a $D", "blkdiscard -z $D", detach)
