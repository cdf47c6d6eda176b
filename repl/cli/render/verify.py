"""The progress and the result of a verify or a repair, as text."""

from __future__ import annotations

import time
from typing import Any

from repl.api.progress import percent
from repl.api.schema import VerifyRunStatus
from repl.vocabulary.sanitize import one_line
from repl.vocabulary.units import describe_duration, format_rate, format_size

#: The most ranges that are listed without --json.
LISTED_RANGES = 20


def progress(run: VerifyRunStatus, differing_bytes: int) -> str:
    """Return one line on a run that goes on."""
    parts = [f"{percent(run):4.1f} %", f"{format_size(run['remaining_bytes'])} left"]
    if differing_bytes and run["kind"] == "verify":
        parts.append(f"{format_size(differing_bytes)} differ")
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
        count = f"{len(ranges)} range{'s' * (len(ranges) > 1)}"
        lines += [
            f"The replicas differ in {found['differing_bytes']} bytes "
            f"({format_size(found['differing_bytes'])}), in {count}:",
            f"{'OFFSET':>16} {'LENGTH':>14} {'DIFFERING':>14}",
        ]
        lines += [
            f"{each['offset']:>16} {each['length']:>14} {each['differing_bytes']:>14}"
            for each in ranges[:LISTED_RANGES]
        ]
        if len(ranges) > LISTED_RANGES:
            more = len(ranges) - LISTED_RANGES
            lines.append(f"and {more} more:  replctl verify {name} --show --json")
    elif found["complete"]:
        lines.append("No difference is left." if run["source"] else "No difference was found.")
    elif run is not None:
        lines.append("No difference is known so far.")
    if run is not None and run["state"] == "stopped" and run["kind"] == "verify":
        lines.append(f"Next  replctl verify {name} --resume")
    elif ranges and (run is None or run["state"] != "running"):
        lines.append(
            "Next  find out which node is right, then overwrite these ranges on the other:  "
            f"replctl verify {name} --repair --from NODE"
        )
    return "\n".join(lines)


def _describe_run(run: VerifyRunStatus | None) -> str:
    if run is None:
        return "never verified."
    done = format_size(run["done_bytes"])
    if run["state"] == "running":
        return f"a {run['kind']} is running:  {progress(run, 0)}"
    ended = time.strftime("%Y-%m-%d %H:%M", time.localtime(run["ended_s"]))
    if run["state"] == "stopped":
        why = one_line(run["reason"])
        return f"the {run['kind']} was stopped on {ended} at {percent(run):.1f} %: {why}."
    if run["source"]:
        return f"copied {done} from {run['source']}; finished on {ended}."
    start = f" from byte {run['start_bytes']}" if run["start_bytes"] else ""
    return f"compared {done}{start}; finished on {ended}."
