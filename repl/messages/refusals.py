"""The refusals that both `replctl` and the daemon give."""

from __future__ import annotations

from repl.messages.errors import Refused


def live_volume_refusal(name: str, volume_id: str) -> Refused:
    """Return the error for a purge that names a live volume by its id."""
    return Refused(
        f"Nothing of {name} was erased.",
        f"{volume_id} is the id of the live volume {name}, and not of a kept copy",
        f"take the id of the copy that you mean from:  replctl list {name} --deleted",
        code="VOLUME_IS_LIVE",
    )
