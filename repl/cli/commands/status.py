"""`replctl status [VOL]`: the volumes' state, their health, and what to do next."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from repl.api.schema import NodeStatus
from repl.api.status import read_node
from repl.cli import parameters
from repl.cli.output import Session, pass_session
from repl.cli.render.status import render_status, render_witness
from repl.cli.witness import no_daemon_on, witness_at
from repl.health import headline, health
from repl.health.finding import Finding, Level
from repl.messages.errors import NoSuchThing
from repl.messages.sanitize import one_line

if TYPE_CHECKING:
    from repl.cluster.setup.witness import Witness

INTERVAL_S = 1.0


@click.command()
@parameters.optional_volume
@click.option(
    "--check",
    is_flag=True,
    help="Print one line, and exit with 0 (ok), 10 (degraded) or 11 (critical).",
)
@click.option("-v", "--verbose", is_flag=True, help="Also show clients and generations.")
@click.option("--watch", is_flag=True, help="Redraw it until Ctrl-C, with throughput and latency.")
@click.option(
    "--interval",
    "interval_s",
    metavar="S",
    type=float,
    help=f"With --watch: the seconds between two readings.  [default: {INTERVAL_S:g}]",
)
@pass_session
def status(
    session: Session,
    volume: str | None,
    check: bool,
    verbose: bool,
    watch: bool,
    interval_s: float | None,
) -> int:
    """Show the volumes, and what to do next.

    The output begins with the overall state: OK, DEGRADED or CRITICAL. With --watch and --json,
    each reading is one line of JSON. On a witness, this shows the state of its etcd voter. If this
    node has no replica of VOL, this shows the status of a node that has one.
    """
    _check_options(check, watch, interval_s)

    def read() -> dict[str, Any]:
        client = session.client
        return client.status() if volume is None else _only(client.status_with(volume), volume)

    if (witness := witness_at(session.client.socket_path)) is not None:
        if volume is not None or watch:
            raise no_daemon_on(witness)
        return _report_witness(session, witness, check)
    if watch:
        from repl.cli.watch import watch_status

        watch_status(read, interval_s or INTERVAL_S, as_json=session.as_json, verbose=verbose)
    elif check:
        return _check(session, read_node(read()))
    elif session.as_json:
        session.object(read())
    else:
        session.data(render_status(read(), sys.stdout, verbose=verbose), styled=True)
    return 0


def _check_options(check: bool, watch: bool, interval_s: float | None) -> None:
    if check and watch:
        raise click.UsageError("--check prints once, so it cannot be combined with --watch.")
    if interval_s is not None and not watch:
        raise click.UsageError("--interval needs --watch.")
    if interval_s is not None and not 0.1 <= interval_s <= 3600:
        raise click.UsageError("--interval must be 0.1 to 3600 seconds.")


def _check(session: Session, node: NodeStatus) -> int:
    volumes = [
        {"name": volume["name"], **health.judge_volume(volume).to_json()}
        for volume in node["volumes"]
    ]
    return print_verdict(
        session, *headline.check_line(node), {"node": node["node"], "volumes": volumes}
    )


def print_verdict(session: Session, level: Level, line: str, found: dict[str, Any]) -> int:
    """Print the result of --check, and return its exit status."""
    verdict = {"level": level.name.lower(), "exit_status": level.value, "sentence": line}
    session.object(found | verdict)
    session.data(one_line(line))
    return level.value


def _report_witness(session: Session, witness: Witness, check: bool) -> int:
    problem, name = witness.find_problem(), witness.machine.name
    is_usable = problem is None or problem["code"] not in ("VOTER_DOWN", "VOTER_BEHIND")
    if problem is None:
        sentence = f"the voter of this witness works for {' and '.join(witness.nodes)}."
        finding = Finding(Level.OK, "none", sentence)
    else:
        finding = Finding(Level.DEGRADED, "node", f"{problem['why']}.")
    found: dict[str, Any] = {"node": name, "witness": True, "volumes": []}
    if check:
        line = f"{finding.level.name} {finding.sentence}"
        return print_verdict(session, finding.level, line, found)
    voter = {"endpoint": witness.machine.client_url, "usable": is_usable, "problem": problem}
    session.object(found | {"voter": voter, "health": finding.to_json()})
    lines = [("Voter", witness.machine.client_url)]
    if problem is not None:
        lines.append(("Next", f"{problem['next']}  [{problem['code']}]"))
    session.data(render_witness(name, finding, lines, sys.stdout), styled=True)
    return 0


def _only(reply: dict[str, Any], name: str) -> dict[str, Any]:
    """Return the status as if `name` were the node's only volume. Raises NoSuchThing."""
    volumes = [item for item in reply.get("volumes", []) if isinstance(item, dict)]
    found = [item for item in volumes if item.get("name") == name]
    if found:
        narrowed = {**reply, "volumes": found}
        if devices := reply.get("snapshot_devices"):
            narrowed["snapshot_devices"] = [each for each in devices if each["volume"] == name]
        if "health" in reply:
            narrowed["health"] = headline.judge_node(read_node(narrowed)).to_json()
        return narrowed
    import difflib

    existing = sorted(str(item.get("name")) for item in volumes)
    close = difflib.get_close_matches(name, existing, n=1)
    raise NoSuchThing(
        f"There is no volume {name} on this node.",
        f"it has {', '.join(existing)}" if existing else "it has no volumes at all",
        f"replctl status {close[0]}" if close else "see them all:  replctl status",
    )
