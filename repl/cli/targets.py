"""Keep the answer to a prompt from covering a namesake, or more than the prompt has shown.

A prompt can stay open for hours, and the request that follows it carries only a name. So what is at
stake is read before the preview and again after the answer, which works with any release.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from repl.api.client import Client
from repl.api.status import is_in_sync, read_volume
from repl.backup.restoring.lost import dependent_peers
from repl.cli.confirm import has_terminal
from repl.messages.errors import NotConfirmed


@contextlib.contextmanager
def unchanged(subject: str, given: str | None, identify: Callable[[], object]) -> Iterator[None]:
    """Enclose a prompt. Raises NotConfirmed if `identify` returns something else after it.

    given: the confirmation on the command line, with which there is no prompt.
    """
    if given or not has_terminal():
        yield
        return
    before = identify()
    yield
    if identify() != before:
        raise NotConfirmed(
            f"Not done: {subject} is no longer the one that you were asked about.",
            "it was replaced or has changed while the question was open",
            "nothing was changed; run the command again to be asked again",
        )


def same_volume(
    client: Client, volume: str, given: str | None
) -> contextlib.AbstractContextManager[None]:
    """Enclose a prompt about a volume, as `unchanged` does."""
    if given == volume:
        client.keep_to(volume)

    def identify() -> object:
        status = client.volume(volume)
        return status.get("entry_id") or status.get("volume_id") or status.get("instance_id")

    return unchanged(f"the volume {volume}", given, identify)


def same_redundancy(
    client: Client, volume: str, given: str | None
) -> contextlib.AbstractContextManager[None]:
    """Enclose a prompt that gives up this node's replica, which may become the only good copy."""

    def identify() -> object:
        found = read_volume(client.volume_here(volume))
        return found["disk_state"], is_in_sync(found), dependent_peers(client, volume)

    return unchanged(f"the state of the replicas of {volume}", given, identify)
