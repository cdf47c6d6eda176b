"""The holder's fields. The data path reads them, so this module is compiled."""

from __future__ import annotations


class HolderState:
    """The change of holder that is under way. Only `Holding` changes it."""

    def __init__(self) -> None:
        #: Whether a command acquires or releases the volume.
        self.has_command = False
        #: Whether that command changes the holder. No client is served meanwhile.
        self.is_changing = False
