"""The daemon's job that completes a pending release, as far as that is possible now."""

from __future__ import annotations

from repl.api.client import Client
from repl.api.commands import Release
from repl.api.status import read_volume
from repl.attach.attachments import Attachments
from repl.attach.holding import RELEASE_S
from repl.attach.pending.rule import Next, PendingRelease, next_step
from repl.messages.errors import ReplError


def complete_release(client: Client, here: Attachments, volume: str, node: str) -> None:
    """Take the steps of the volume's pending release that need no wait. Raises ReplError.

    No activation runs meanwhile, and one that has come first has removed the pending release.
    """
    with here.folder(volume).locked_for_daemon():
        pending = here.pending.find(volume)
        if pending is None:
            return
        step = next_step(pending, here.device_of(volume))
        if step is Next.DETACH:
            here.detach(volume)
            step = next_step(pending, here.device_of(volume))
        if step is Next.RELEASE:
            _release(client, pending, node)
        if step in (Next.RELEASE, Next.FORGET):
            here.pending.remove(volume)


def _release(client: Client, pending: PendingRelease, node: str) -> None:
    """Return once the primary has confirmed that the hold is gone. Raises ReplError."""
    volume = pending.volume
    release = Release(node=node, number=pending.number, volume_id=pending.volume_id)
    try:
        client.run(release, volume, RELEASE_S)
    except ReplError as error:
        if error.code == "NO_SUCH_VOLUME":
            return  # a volume that is held can be neither deleted nor renamed
        if error.code != "PEER_TOO_OLD":
            raise
        # Release 0.5 does not compare the id.
        found_id = read_volume(client.volume(volume)).get("volume_id")
        if not found_id:
            raise
        if found_id == pending.volume_id:
            client.run(Release(node=node, number=pending.number), volume, RELEASE_S)
