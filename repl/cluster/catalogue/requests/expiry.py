"""Which backups a change of a volume's schedule would delete, and when that must be refused."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from repl.cluster.catalogue.model import keys
from repl.cluster.catalogue.model.entries import VolumeEntry
from repl.cluster.catalogue.model.reports import ClusterView
from repl.cluster.catalogue.requests.preview import LostBackup, Preview
from repl.config import retention
from repl.config.backups import BackupSettings
from repl.messages.errors import Refused
from repl.messages.expiry import NAMED_MAX, ExpiryStatus, describe_expiries, describe_unknown_expiry
from repl.messages.steps import Advice, Step


@dataclass(frozen=True, slots=True)
class Forecast:
    """What the store has said about the backups that a new schedule would not keep."""

    schedule: BackupSettings
    asked_at_s: int
    #: None if no node could ask the store. `why` then has the reason.
    groups: Sequence[ExpiryStatus] | None
    why: str = ""


def weaker_schedule(old: VolumeEntry, new: VolumeEntry) -> BackupSettings | None:
    """Return the new schedule if it can delete a backup that the old settings leave alone."""
    schedule = keys.parsed(new).backup
    return schedule if retention.weakens(keys.parsed(old).backup, schedule) else None


def _forecast_for(old: VolumeEntry, new: VolumeEntry, given: Forecast | None) -> Forecast | None:
    """Return the forecast that holds for this change; None if the change deletes no backup."""
    if (schedule := weaker_schedule(old, new)) is None:
        return None
    if given is None or given.schedule != schedule:
        return Forecast(schedule, 0, None, "another request has changed the schedule meanwhile")
    return given


def preview(old: VolumeEntry, new: VolumeEntry, given: Forecast | None) -> Preview:
    """Return the backups that the change would delete, each with its time."""
    if (forecast := _forecast_for(old, new, given)) is None:
        return Preview()
    if forecast.groups is None:
        return Preview(notes=(describe_unknown_expiry(old.name, forecast.why),))
    backups = [
        LostBackup(
            group.get("volumes", {}).get(backup_id, old.name),
            backup_id,
            deleted_at_s=forecast.asked_at_s + group["in_s"],
        )
        for group in forecast.groups
        for backup_id in group["ids"]
    ]
    return Preview(backups=tuple(backups))


def notes(volume: str, forecast: Forecast | None) -> list[str]:
    """Return what a change that has been made says about the backups."""
    if forecast is None:
        return []
    if forecast.groups is None:
        return [describe_unknown_expiry(volume, forecast.why)]
    return describe_expiries(forecast.groups, forecast.asked_at_s)


def without_grace(
    view: ClusterView, old: VolumeEntry, new: VolumeEntry, nodes: Iterable[str]
) -> list[str]:
    """Return those of these nodes whose release does not know that this change must wait."""
    schedule = keys.parsed(new).backup
    if schedule is not None and retention.weakens_by_period(keys.parsed(old).backup, schedule):
        return view.lacking_periods(nodes)
    return view.older_than_0_5(nodes)


def require_grace(
    view: ClusterView, old: VolumeEntry, new: VolumeEntry, given: Forecast | None
) -> None:
    """Raise Refused if a node of an older release would delete backups within a day, or might."""
    forecast = _forecast_for(old, new, given)
    outdated = without_grace(view, old, new, (each.node for each in old.placed))
    if forecast is None or not outdated:
        return
    nodes = " and ".join(outdated)
    advice = Advice(f"upgrade {nodes}, and repeat the command")
    if forecast.groups is None:
        loss = f"it is not known which backups the new schedule would delete: {forecast.why}"
    elif ids := _deleted_within_day(forecast.groups):
        more = f" and {len(ids) - NAMED_MAX} more" if len(ids) > NAMED_MAX else ""
        loss = f"the new schedule would delete {', '.join(ids[:NAMED_MAX])}{more}"
        # The rules of a prune would also reach other forks, and other volumes of this name.
        options = " ".join(f"--delete {each}" for each in ids[:NAMED_MAX])
        advice += Step(
            "to delete these backups without that, see",
            f"replctl backup prune {forecast.schedule.store} {options} --dry-run",
        )
    else:
        return
    raise Refused(
        f"Not done: this change of {old.name} can delete backups at once.",
        f"{loss}\nan older release runs on {nodes}, and would not wait for a day",
        advice,
        code="BACKUPS_AT_STAKE",
    )


def _deleted_within_day(groups: Sequence[ExpiryStatus]) -> list[str]:
    return [each for group in groups if group["in_s"] <= retention.GRACE_S for each in group["ids"]]
