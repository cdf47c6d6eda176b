"""The progress and the result of a verify or a repair, as text."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from repl.api.progress import percent, resume_command, run_name
from repl.api.schema import DifferenceStatus, VerifyRunStatus
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice, Step
from repl.messages.units import describe_duration, format_rate, format_size

#: The most ranges that are listed without --json.
LISTED_RANGES = 20


def progress(run: VerifyRunStatus, differing_bytes: int) -> str:
    """Return one line on a run that goes on."""
    parts = [f"{percent(run):4.1f} %", f"{format_size(run['remaining_bytes'])} left"]
    if run["repaired_bytes"] and run["heals"]:
        parts.append(f"{format_size(run['repaired_bytes'])} healed")
    if differing_bytes and run["kind"] == "verify":
        parts.append(f"{format_size(differing_bytes)} {'listed' if run['alone_on'] else 'differ'}")
    if run["reason"]:
        parts.append(f"waits: {one_line(run['reason'])}")
    elif run["rate_bytes_per_s"]:
        parts.append(format_rate(run["rate_bytes_per_s"]))
        if run["eta_s"] is not None:
            parts.append(f"about {describe_duration(run['eta_s'])}")
    return "   ".join(parts)


def result(found: dict[str, Any]) -> str:
    """Return the lines that `replctl verify` ends with, from its JSON object."""
    name, run, ranges = found["volume"], found["run"], found["ranges"]
    lines = [f"{name}: {_describe_run(run)}"]
    if ranges:
        lines += _table(found)
    elif run is not None and not found["damaged_snapshots"]:
        what = "damage" if run["alone_on"] else "difference"
        ending = "is left" if run["source"] or run["repaired_bytes"] else "was found"
        is_elsewhere = any(each["damaged_bytes"] for each in found["damage"].values())
        where = " in that part" if is_elsewhere and not run["alone_on"] else ""
        if left_out(run):
            where += " between the replicas that were compared"
        is_finished = run["state"] == "finished"
        lines.append(f"No {what} {ending if is_finished else 'is known so far'}{where}.")
    lines += [f"The replica on {node} was away, and is NOT COMPARED." for node in left_out(run)]
    lines += _only_good_copies(found)
    lines += _copies(found)
    lines += [
        f"Snapshot {one_line(each['name'])} is damaged on {one_line(each['damaged_on'])}."
        for each in found["damaged_snapshots"]
    ]
    lines += [f"Next  {step}" for step in _next_steps(found)]
    return "\n".join(lines)


def left_out(run: VerifyRunStatus | None) -> list[str]:
    """Return the nodes of a volume's three replicas without which a run has gone on."""
    return [] if run is None else [one_line(node) for node in run.get("left_out", ())]


def damaged_nodes(each: DifferenceStatus) -> list[str]:
    """Return the nodes that a range names as damaged."""
    return [node for node in (each["damaged_on"], each.get("also_damaged_on")) if node]


def _has_three(found: dict[str, Any]) -> bool:
    return len(found["damage"]) > 2


def _table(found: dict[str, Any]) -> Iterator[str]:
    ranges, count_bytes = found["ranges"], found["differing_bytes"]
    amount = f"{count_bytes} bytes ({format_size(count_bytes)})"
    count = f"{len(ranges)} range{'s' * (len(ranges) > 1)}"
    if all(map(_is_proven, ranges)):
        yield f"{amount} are damaged, in {count}:"
    else:
        yield f"The replicas differ in {amount}, in {count}:"
    yield f"{'OFFSET':>16} {'LENGTH':>14} {'DIFFERING':>14}  DAMAGED ON"
    for each in ranges[:LISTED_RANGES]:
        everywhere = "all three" if _has_three(found) else "both"
        unnamed = everywhere if each["lost"] else "unknown"
        node = one_line(" and ".join(sorted(damaged_nodes(each))) or unnamed)
        numbers = f"{each['offset']:>16} {each['length']:>14} {each['differing_bytes']:>14}"
        yield f"{numbers}  {node}{' (lost)' * each['lost']}"
    if len(ranges) > LISTED_RANGES:
        more = len(ranges) - LISTED_RANGES
        yield f"and {more} more:  replctl verify {found['volume']} --show --json"


def _only_good_copies(found: dict[str, Any]) -> Iterator[str]:
    """Yield the nodes that alone can have some blocks, because both other replicas are damaged."""
    twice = [each for each in found["ranges"] if "also_damaged_on" in each]
    for node in sorted(found["damage"]):
        own = [each for each in twice if node not in damaged_nodes(each)]
        if count_bytes := sum(each["differing_bytes"] for each in own):
            yield f"Only {one_line(node)} can have a good copy of {format_size(count_bytes)}."


def _copies(found: dict[str, Any]) -> Iterator[str]:
    """Yield where the lost ranges can be had."""
    contents = {
        True: "their current content",
        False: "an older content",
        None: "a content that may be older",
    }
    for each in found["copies"][:LISTED_RANGES]:
        made = time.strftime("%Y-%m-%d %H:%M", time.localtime(each["made_at_s"]))
        place = f"snapshot {each['snapshot']}" if each["snapshot"] else f"backup {each['backup']}"
        yield one_line(
            f"{each['length']} lost bytes at {each['offset']}: {place} of {made} has "
            f"{contents[each['is_current']]}."
        )
        yield f"  {each['command']}"
    if (more := len(found["copies"]) - LISTED_RANGES) > 0:
        yield f"and {more} more:  replctl verify {found['volume']} --show --json"
    if (left_bytes := found["lost_bytes"] - sum(each["length"] for each in found["copies"])) > 0:
        yield f"For {format_size(left_bytes)} that is lost, no snapshot or backup was found."


def _is_proven(each: DifferenceStatus) -> bool:
    return each["lost"] or each["damaged_on"] is not None


def _next_steps(found: dict[str, Any]) -> Iterator[Step | str]:
    name, run, ranges = found["volume"], found["run"], found["ranges"]
    if run is not None and run["state"] == "running":
        return
    if run is not None and run["state"] == "stopped" and run["kind"] == "verify":
        yield resume_command(name, run)
        return
    # A heal comes first, because a repair would also overwrite the proven ranges.
    if any(each["damaged_on"] and not each["lost"] for each in ranges):
        when = "with the peer in sync, " if run is None or run["alone_on"] else ""
        if away := left_out(run):
            when = f"with {' and '.join(away)} in sync, "
        yield f"{when}heal the damage from the good replica:  replctl verify {name} --heal"
        if not when and run["heals"]:
            yield Step(
                "if the heal leaves a range, no digest proves its other copy; check that, then "
                "take it",
                f"replctl verify {name} --repair --from NODE",
                loses="what the other replicas have in the listed ranges",
            )
    elif away := left_out(run):
        yield (
            f"bring back {' and '.join(away)}, and verify again once it is in sync:  replctl "
            f"status {name}"
        )
    elif not all(map(_is_proven, ranges)):
        others = "others" if _has_three(found) else "other"
        yield (
            Step(
                "find out which node is right, then overwrite these ranges",
                f"replctl verify {name} --repair --from NODE",
                loses=f"what the {others} may have there",
            )
        )
    if found["damaged_snapshots"] and run is not None and run["heals"]:
        # Copies that are damaged in different blocks can still be read in full.
        yield "the peer has not replaced these snapshots, so copy what you need from them"
        yield Step(
            "then delete them",
            f"replctl snapshot delete {name} NAME",
            loses="what is still intact in them",
        )
    elif found["damaged_snapshots"]:
        yield f"delete these snapshots, or take the peer's:  replctl verify {name} --heal"
    if found["lost_bytes"]:
        yield from _against_loss(found)
    for node, damage in sorted(found["damage"].items()):
        if damage["is_repeated"]:
            yield f"replace the disk of {one_line(node)}: it has damaged data repeatedly"


def _against_loss(found: dict[str, Any]) -> Iterator[Step | str]:
    """Yield the steps for lost data. Only a copy that matches its digest is safe to write back.

    A joined range has good blocks, and a block without a digest can be condemned although intact.
    """
    current_bytes = sum(each["length"] for each in found["copies"] if each["is_current"])
    if current_bytes >= found["lost_bytes"]:
        yield "get the lost data back with the commands above, then verify again"
        return
    yield from Advice(
        "save the lost ranges from each node's backing: they can include INTACT blocks that are "
        "newer than any snapshot or backup",
        Step(
            "then restore their files from a snapshot or a backup, and verify again",
            loses="what is still intact there",
        ),
        Step(
            "or, if you find all listed ranges intact on one node, take them from there",
            f"replctl verify {found['volume']} --repair --from NODE",
            loses="what the other replicas have in the listed ranges",
        ),
    )


def repair_warnings(found: dict[str, Any], source: str) -> Iterator[str]:
    """Yield what the stored digests say against a repair from `source`."""
    damaged_bytes = sum(
        each["differing_bytes"]
        for each in found["ranges"]
        if source in damaged_nodes(each) and not each["lost"]
    )
    if damaged_bytes:
        yield (
            f"WARNING: {format_size(damaged_bytes)} of the replica on {source} is KNOWN TO BE "
            "DAMAGED, and this repair keeps that damage in place of the good data.\nTo keep the "
            f"good data instead:  replctl verify {found['volume']} --heal"
        )
    if found["lost_bytes"]:
        yield (
            f"WARNING: {format_size(found['lost_bytes'])} is listed as lost. This repair undoes "
            f"no damage: it accepts the present content on {source} as right."
        )
    if found["lost_bytes"] and len(found["damage"]) > 1:
        yield (
            "WARNING: another replica may still have a good copy that no digest proves. This "
            "repair overwrites it, so look at the listed ranges on each node first."
        )


def _describe_run(run: VerifyRunStatus | None) -> str:
    if run is None:
        return "never verified."
    done = format_size(run["done_bytes"])
    if run["state"] == "running":
        return f"a {run_name(run)} is running:  {progress(run, 0)}"
    ended = time.strftime("%Y-%m-%d %H:%M", time.localtime(run["ended_s"]))
    if run["state"] == "stopped":
        why = one_line(run["reason"])
        return f"the {run_name(run)} was stopped on {ended} at {percent(run):.1f} %: {why}."
    start = f" from byte {run['start_bytes']}" if run["start_bytes"] else ""
    if run["source"] and run["alone_on"]:
        did = f"accepted the content on {run['source']}"
    elif run["source"]:
        did = f"copied {done} from {run['source']}"
    elif run["alone_on"]:
        did = f"checked {done}{start} on {run['alone_on']} alone"
    else:
        healed = f" and healed {format_size(run['repaired_bytes'])}"
        did = f"compared {done}{start}{healed if run['repaired_bytes'] else ''}"
    return f"{did}; finished on {ended}."
