"""A fake node for the mount and unmount tests."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest

from repl.attach.attachments import Attachment
from repl.attach.host.mounts import Mount
from repl.attach.mount.mount import Mounting
from repl.attach.mount.request import MountRequest
from repl.attach.mount.unmount import Unmounting
from repl.messages.errors import ReplError
from tests.attach.fakes import (
    DEVICE,
    Diary,
    FakeAttachments,
    FakeHost,
    FakeVolumes,
)


@dataclass
class Stage:
    diary: Diary
    host: FakeHost
    volumes: FakeVolumes
    attachments: FakeAttachments
    mounting: Mounting
    unmounting: Unmounting
    directory: Path
    run: Path

    def request(self, **fields: Any) -> MountRequest:
        return replace(MountRequest("r0", str(self.directory)), **fields)

    def refused(self, code: str, **fields: Any) -> ReplError:
        """Mount, which must be refused with `code`; afterwards all is as it was."""
        before = (self.volumes.current, self.attachments.current, list(self.host.table))
        with pytest.raises(ReplError) as refused:
            self.mounting.mount(self.request(**fields))
        assert refused.value.code == code, refused.value.lines()
        assert refused.value.why and refused.value.next_step
        after = (self.volumes.current, self.attachments.current, self.host.table)
        assert after == before
        return refused.value

    def mounted(self, made_by: str = "mount") -> None:
        """Set up the state after a mount."""
        self.volumes.current = "primary"
        self.attachments.current = Attachment("r0", DEVICE, "fake", made_by)
        self.host.table = [Mount(str(self.directory), "ext4", DEVICE, "7:99")]
