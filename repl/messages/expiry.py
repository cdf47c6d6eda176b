"""The backups that a weaker schedule will delete, as the status and the commands tell them."""

import time
from collections.abc import Sequence
from typing import Annotated, Final, NotRequired, TypedDict

from repl.messages.units import describe_duration, format_duration

NAMED_MAX: Final = 12
#: A command's warning has at most so many sentences.
SENTENCES_MAX: Final = 3
#: Keeps a peer's wrong number from overflowing the calendar.
_SHOWN_S_MAX: Final = 366 * 86400


class ExpiryStatus(TypedDict):
    """Backups that the schedule does not keep, and its earlier `keep` or period still does."""

    in_s: Annotated[int, "The time until they are deleted. Setting a clock does not shorten it."]
    count: Annotated[int, "Their number."]
    ids: Annotated[list[str], "Their ids, oldest first. The status has only the first few."]
    kept_by: Annotated[str, "The earlier `keep`; empty if there was none, or if it is not known."]
    every_s: NotRequired[Annotated[int, "The earlier period, if the present one adds backups."]]
    volumes: NotRequired[
        Annotated[dict[str, str], "Only in a forecast: by id, the volume of a set's other backups."]
    ]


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
    if every_s := min(group.get("every_s", 0), _SHOWN_S_MAX):
        remedy = f'go back to every = "{format_duration(every_s)}" with keep = {group["kept_by"]}'
    return (
        f"{backups} {verb} be deleted {when}: {', '.join(named)}{more}. To prevent that, {remedy}."
    )


def describe_expiries(
    groups: Sequence[ExpiryStatus], now_s: float, verb: str = "will"
) -> list[str]:
    """Return a sentence for each of the first groups, and one for all later ones."""
    if len(groups) <= SENTENCES_MAX:
        return [describe_expiry(each, now_s, verb) for each in groups]
    first = groups[: SENTENCES_MAX - 1]
    later = groups[SENTENCES_MAX - 1 :]
    ids = [backup_id for each in later for backup_id in each["ids"]]
    more = f" and {len(ids) - NAMED_MAX} more" if len(ids) > NAMED_MAX else ""
    return [
        *(describe_expiry(each, now_s, verb) for each in first),
        f"{len(ids)} more {verb} be deleted sooner than before, within "
        f"{describe_duration(later[-1]['in_s'])}: {', '.join(ids[:NAMED_MAX])}{more}.",
    ]


def describe_unknown_expiry(volume: str, why: str) -> str:
    """Return what is known of a weaker schedule if the store cannot be asked."""
    return (
        f"The backups of {volume} that the new schedule does not keep are deleted after a day. "
        f"They cannot be listed now: {why.rstrip('.')}. Once the schedule has reached its store, "
        f"see them with:  replctl status {volume}"
    )
