"""Which clients the listeners let through to a volume that is being created or removed."""

from __future__ import annotations

import asyncio


class ClientGate:
    """The catalogue's work on a volume changes it, and the listeners read it."""

    def __init__(self) -> None:
        #: The volume is being deleted. Only a local device is admitted.
        self.is_closing = False
        #: A request holds this while it keeps clients out. Another's failure would admit them.
        self.turn = asyncio.Lock()
        #: Release 0.3 has let a device in before the creation ended. That device may reconnect.
        self.has_earlier_device = False

    def close(self) -> None:
        self.is_closing = True

    def reopen(self) -> None:
        self.is_closing = False

    def admit_earlier_device(self, is_admitted: bool) -> None:
        self.has_earlier_device = is_admitted
