"""What verifies, digests and failed reads have shown about the data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from repl.api import progress
from repl.api.replicas import are_all_in_sync
from repl.api.schema import VolumeStatus
from repl.api.status import unfinished_verify
from repl.health.finding import CRITICAL, DEGRADED, NOTE, Finding, Findings
from repl.health.remarks import moment
from repl.messages import units
from repl.messages.steps import Advice, Step


def _integrity(volume: VolumeStatus) -> Findings:
    name, run = volume["name"], unfinished_verify(volume)
    loss, damage = _describe_loss(volume), _describe_damage(volume)
    step = Advice(Advice.from_json(volume), *_against_damage(volume))
    for level, cause, what in ((CRITICAL, "data-lost", loss), (DEGRADED, "damaged", damage)):
        if what:
            yield Finding(level, cause, what, step, "; ".join(filter(None, (what, volume["why"]))))
    if differences := describe_differences(volume):
        show = Step("see the ranges", f"replctl verify {name} --show")
        repair = Step(
            "then overwrite them from the node that is right",
            f"replctl verify {name} --repair --from NODE",
            loses="what the other replica has there",
        )
        step = Advice(show, repair) if _needs_repair(volume) else Advice(show)
        if run and run["state"] == "running":
            step = Advice(f"wait for the {run['kind']} to end", show)
        yield Finding(DEGRADED, "replicas-differ", differences, step)
    if run and (run["kind"], run["state"]) == ("verify", "stopped"):
        what = f"To continue the {progress.run_name(run)}:  {progress.resume_command(name, run)}"
        yield Finding(NOTE, "verify-stopped", what)


def _needs_repair(volume: VolumeStatus) -> bool:
    """Return whether an operator must choose a replica now.

    A heal comes first, because a repair would also overwrite the ranges with proven damage.
    """
    if (found := volume.get("verify")) is None or _describe_damage(volume):
        return False
    return found["differing_bytes"] > found["lost_bytes"]


def _disks(volume: VolumeStatus) -> Findings:
    if "repaired_sectors" in volume and (count := volume["repaired_sectors"]["total"]):
        sectors = "1 unreadable sector was" if count == 1 else f"{count} unreadable sectors were"
        what = f"{sectors} rewritten from the peer. Check this node's disk."
        yield Finding(NOTE, "bad-sectors", what)
    for node, damage in found["damage"].items() if (found := volume.get("verify")) else ():
        if damage["is_repeated"]:
            what = f"Replace the disk of {node}: it has damaged data {damage['episodes']} times."
            yield Finding(NOTE, "damage-repeated", what, code="DAMAGE_REPEATED")
    if (digests := volume.get("digests")) and digests["error"]:
        what = f"New digests cannot be stored: {digests['error']}."
        yield Finding(NOTE, "digests", what, code="DIGESTS_NOT_STORED")


RULES: Final = (_integrity, _disks)


def _against_damage(volume: VolumeStatus) -> Iterator[str]:
    name, run = volume["name"], unfinished_verify(volume)
    if _describe_damage(volume):
        if run and run["state"] == "running" and run["heals"]:
            yield "wait for the heal to end"
        else:
            when = "" if are_all_in_sync(volume) else "once the replicas are in sync, "
            yield f"{when}heal it from the good replica:  replctl verify {name} --heal"
    if _describe_loss(volume):
        # Only that command knows whether a copy is safe to write back.
        yield f"see the lost ranges, and how to get them back:  replctl verify {name} --show"


def describe_differences(volume: VolumeStatus) -> str:
    """Return how much a verify has found to differ; "" for nothing."""
    if (found := volume.get("verify")) is None or not found["differing_bytes"]:
        return ""
    ranges = "1 range" if found["range_count"] == 1 else f"{found['range_count']} ranges"
    return f"the replicas differ in {units.format_size(found['differing_bytes'])}, in {ranges}"


def _describe_damage(volume: VolumeStatus) -> str:
    """Return how much is damaged on which node, apart from what is lost; "" for nothing."""
    if (found := volume.get("verify")) is None:
        return ""
    parts = [
        f"{units.format_size(count_bytes)} is damaged on {node}"
        for node, damage in sorted(found["damage"].items())
        if (count_bytes := damage["damaged_bytes"] - found["lost_bytes"]) > 0
    ]
    return " and ".join(parts)


def _describe_loss(volume: VolumeStatus) -> str:
    """Return how much is damaged on every replica; "" for nothing."""
    if (found := volume.get("verify")) is None or not found["lost_bytes"]:
        return ""
    where = "both replicas" if volume["peers"] else "its only replica"
    if volume.get("replicas"):
        where = "every replica"
    return f"{units.format_size(found['lost_bytes'])} is lost: it is damaged on {where}"


def verified_line(volume: VolumeStatus) -> str:
    """Return what verifies have found, and when; "" if there is nothing to say."""
    if (found := volume.get("verify")) is None:
        return ""
    when = moment(found["verified_s"])
    last = f"the last full verify ended at {when}" if when else ""
    differences = describe_differences(volume) or (last and "no difference is known")
    if not volume["peers"] or 0 < found["lost_bytes"] == found["differing_bytes"]:
        return last  # `damage` tells the rest
    away = found["run"].get("left_out") if found["run"] else None
    left_out = f"the last run has not compared {' and '.join(away)}" if away else ""
    return "; ".join(filter(None, (differences, last, left_out)))


def damage_line(volume: VolumeStatus) -> str:
    """Return what is damaged or lost, and what was healed; "" if no damage was ever found."""
    if (found := volume.get("verify")) is None:
        return ""
    parts = [_describe_loss(volume), _describe_damage(volume)]
    parts += [
        f"{units.format_size(each['healed_bytes'])} healed on {node} so far"
        for node, each in sorted(found["damage"].items())
        if each["healed_bytes"]
    ]
    return "; ".join(filter(None, parts))


def digests_line(volume: VolumeStatus) -> str:
    """Return the share of the data that has digests, rounded down; "" if none are kept."""
    if (found := volume.get("digests")) is None:
        return ""
    return f"cover {int(found['covered_share'] * 1000) / 10:g} % of the data"
