"""Keep the answer to a prompt from covering a namesake, or more than the prompt has shown.

A prompt can stay open for hours, and the request that follows it carries only a name. So what is at
stake is read before the preview and again after the answer, which works with any release.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from repl.api.client import Client
from repl.api.groups import fork_of
from repl.api.replicas import other_replicas
from repl.api.status import is_in_sync, read_volume
from repl.backup.restoring.lost import dependent_peers, has_lost_data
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
        raise outdated_answer(subject)


def outdated_answer(subject: str) -> NotConfirmed:
    """Return the refusal of an answer whose question no longer describes `subject`."""
    return NotConfirmed(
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
        state = found["generation"]["id"], found["disk_state"], is_in_sync(found)
        return state, dependent_peers(client, volume)

    return unchanged(f"the state of the replicas of {volume}", given, identify)


def same_backings(
    client: Client, volume: str, given: str | None
) -> contextlib.AbstractContextManager[None]:
    """Enclose a prompt about what the backings hold outside the volume."""

    def identify() -> object:
        # A backing has no id. But only a new worker opens another one, and that connects anew.
        found = read_volume(client.volume(volume))
        links = [
            (each["name"], each["connection_state"], each.get("last_away"))
            for each in other_replicas(found)
        ]
        return found["generation"]["id"], found["worker_pid"], links

    return unchanged(f"the state of the replicas of {volume}", given, identify)


def same_history(
    client: Client, volume: str, given: str | None
) -> contextlib.AbstractContextManager[None]:
    """Enclose a prompt that replaces the data. Writes may go on, because a snapshot keeps them."""

    def identify() -> object:
        found = read_volume(client.volume(volume))
        snapshots = found.get("snapshots")
        rollback = snapshots["rollback"] if snapshots else None
        return (
            fork_of(found),
            rollback and rollback["name"],  # release 0.5 has no `overwrite_id`
            has_lost_data(client, volume),
        )

    return unchanged(f"the state of {volume}", given, identify)


def same_holder(
    client: Client, volume: str, given: str | None
) -> contextlib.AbstractContextManager[None]:
    """Enclose the prompt of a take-over, which must not hit a node that got the volume later."""

    def identify() -> object:
        found = read_volume(client.volume(volume))
        return found.get("holder"), found.get("second_holder")

    return unchanged(f"the holder of {volume}", given, identify)
