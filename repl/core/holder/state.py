"""The holder's fields, which the data path and other features read too."""

from __future__ import annotations


class HolderState:
    """The change of holder that is under way. Only `Holding` changes it."""

    def __init__(self) -> None:
        #: Whether a command acquires or releases the volume.
        self.has_command = False
        #: Whether that command changes the holds and keeps none. No client is served meanwhile.
        self.is_changing = False
