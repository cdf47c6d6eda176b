"""The backups that a weaker `keep` will delete, as the status and the commands tell them."""

import time
from typing import Annotated, Final, TypedDict

from repl.messages.units import describe_duration

NAMED_MAX: Final = 12
#: Keeps a peer's wrong number from overflowing the calendar.
_SHOWN_S_MAX: Final = 366 * 86400


class ExpiryStatus(TypedDict):
    """Backups that the schedule's `keep` does not keep, and an earlier one still does."""

    in_s: Annotated[int, "The time until they are deleted. Setting a clock does not shorten it."]
    count: Annotated[int, "Their number."]
    ids: Annotated[list[str], "Their ids, oldest first. The status has only the first few."]
    kept_by: Annotated[str, "The earlier `keep`; empty if there was none, or if it is not known."]


def describe_expiry(group: ExpiryStatus, now_s: float, verb: str = "will") -> str:
    """Return which backups are deleted and when."""
    count = group["count"]
    named = group["ids"][:NAMED_MAX]
    in_s = min(group["in_s"], _SHOWN_S_MAX)
    when = "at the schedule's next run"
    if in_s:
        moment = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(now_s + in_s))
        when = f"in {describe_duration(in_s)} ({moment})"
    backups = "1 backup" if count == 1 else f"{count} backups"
    more = f" and {count - len(named)} more" if count > len(named) else ""
    remedy = f"put keep = {group['kept_by']} back" if group["kept_by"] else "remove or widen keep"
    return (
        f"{backups} {verb} be deleted {when}: {', '.join(named)}{more}. To prevent that, {remedy}."
    )


def describe_unknown_expiry(volume: str, why: str) -> str:
    """Return what is known of a weaker `keep` if the store cannot be asked."""
    return (
        f"The backups of {volume} that the new keep does not cover are deleted after a day. They "
        f"cannot be listed now: {why.rstrip('.')}. Once the schedule has reached its store, see "
        f"them with:  replctl status {volume}"
    )
