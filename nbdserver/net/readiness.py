"""Questions to poll(2) about one descriptor, which never wait."""

import select


def is_ready(descriptor: int, events: int) -> bool:
    """Return whether one of the events is pending. A hang-up or an error always counts."""
    poll = select.poll()
    poll.register(descriptor, events)
    return bool(poll.poll(0))


def has_hung_up(descriptor: int) -> bool:
    """Return whether the other side has closed or half-closed, even if unread data is left."""
    return is_ready(descriptor, select.POLLRDHUP)
