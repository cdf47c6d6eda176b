"""`replctl failover status`, `pause` and `resume`: the state of automatic failover."""

from __future__ import annotations

import contextlib
from typing import Any, cast

import click

from repl.api.blockers import blockers_of
from repl.api.client import Client
from repl.api.cluster_commands import ClusterList
from repl.api.commands import FailoverPause, FailoverResume, FailoverShow
from repl.api.placeholders import error_status, unknown_volume
from repl.api.schema import VolumeStatus
from repl.cli import parameters
from repl.cli.output import Session, pass_session
from repl.health.explanations import for_any_volume
from repl.health.features.failover import takes_part
from repl.health.finding import Level
from repl.messages.errors import DaemonUnreachable, Refused, ReplError
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice

#: After one of these errors, the same command would fail for every other volume too.
_NODE_WIDE_CODES = frozenset({"FAILOVER_MANUAL", "FAILOVER_MANAGED", "ARBITER_UNREACHABLE"})


@click.group(no_args_is_help=False)
def failover() -> None:
    """Check, pause or resume automatic failover."""


@failover.command()
@parameters.optional_volume
@pass_session
def status(session: Session, volume: str | None) -> int:
    """List every reason why VOL, or any volume, would not fail over now.

    The exit status is 0 if a failover would work, and 10 otherwise. On the follower of a volume
    with three replicas, the answer is the primary's. A node without any replica answers for all
    volumes of the cluster. For a service on several volumes, the answer covers all of them.
    """
    node, volumes = _volumes(session, volume)
    reports = _reports(session, node, volumes)
    if not volumes:
        for name in _names_on_other_nodes(session):
            reports += _reports(session, *_volumes(session, name))
    leaders = {group["leader"] for each in volumes if (group := each.get("group"))}
    for name in sorted(leaders - {each["name"] for each in volumes}):
        reports += _reports_of_leader(session, node, name)
    is_ready = bool(reports) and all(report["ready"] for report in reports)
    session.object({"node": node, "ready": is_ready, "volumes": reports})
    told: dict[tuple[str, ...], str] = {}
    session.data("\n\n".join(_render(each, told) for each in reports) or _without_volumes(session))
    return 0 if is_ready else Level.DEGRADED.value


@failover.command()
@parameters.optional_volume
@pass_session
def pause(session: Session, volume: str | None) -> None:
    """Stop takeovers and automatic promotions of VOL, or of all volumes.

    Without VOL, that means this node's volumes and all volumes of the cluster. The pause applies on
    all their nodes, and survives restarts. A primary that loses its peer still continues alone.
    """
    _set_paused(session, volume, "pause")


@failover.command()
@parameters.optional_volume
@pass_session
def resume(session: Session, volume: str | None) -> None:
    """End the pause of VOL, or of all volumes."""
    _set_paused(session, volume, "resume")


def _volumes(session: Session, name: str | None) -> tuple[str, list[VolumeStatus]]:
    """Return the node's name, and the status of one volume or all. Raises NoSuchThing."""
    reply = session.client.status() if name is None else session.client.status_with(name)
    volumes = reply.get("volumes", [])
    if name is not None:
        # For an unknown name, the daemon's own error lists the known ones.
        volumes = [each for each in volumes if each["name"] == name] or [
            session.client.volume(name)
        ]
    return str(reply.get("node")), cast(list[VolumeStatus], volumes)


def _names_on_other_nodes(session: Session) -> list[str]:
    """Return the catalogue's volumes for a node that has none; nothing if they are not known."""
    try:
        names, stale = _all_names(session)
    except ReplError:  # `_without_volumes` gives the cause
        return []
    return [] if stale else names


def _reports(session: Session, node: str, volumes: list[VolumeStatus]) -> list[dict[str, Any]]:
    return [_report(*_as_a_member_sees_it(session, each, node)) for each in volumes]


def _reports_of_leader(session: Session, node: str, name: str) -> list[dict[str, Any]]:
    """Return the report on a volume that mounts one of those asked for, even if it is down."""
    try:
        return _reports(session, *_volumes(session, name))
    except DaemonUnreachable:
        raise
    except ReplError as error:
        return [_report(unknown_volume(name, 0, ()) | {"problem": error_status(error)}, node)]


def _as_a_member_sees_it(
    session: Session, volume: VolumeStatus, node: str
) -> tuple[VolumeStatus, str]:
    """Return the status that decides a failover, and its node. A follower asks its primary."""
    if volume.get("replicas") and not takes_part(volume):
        with contextlib.suppress(ReplError):  # the follower's own blockers then stand
            # The session's client would keep a watch on a volume that has given its name up.
            reply = Client(session.client.socket_path).run(FailoverShow(), volume["name"])
            return reply["volume"], str(reply["node"])
    return volume, node


def _without_volumes(session: Session) -> str:
    """Return the text for a node without volumes. Errors that concern etcd lead here too."""
    lines = ["No volumes are configured on this node."]
    status = session.client.status()
    for problem in status["cluster"]["problems"] if "cluster" in status else ():
        if problem["code"] == "CATALOGUE_UNAVAILABLE":
            lines.append(f"  {problem['code']} on {one_line(status['node'])}")
            lines += _why_and_next(problem["why"], problem["next"])
    return "\n".join(lines)


def _why_and_next(why: str, next_step: str) -> list[str]:
    return [f"    Why   {one_line(why)}", f"    Next  {one_line(next_step)}"]


def _report(volume: VolumeStatus, node: str) -> dict[str, Any]:
    blockers = blockers_of(volume, node)
    roles = {peer["name"]: peer["role"] for peer in volume["peers"]} | {node: volume["role"]}
    primaries = [name for name, role in roles.items() if role == "primary"]
    is_manual = any(blocker["code"] == "MANUAL" for blocker in blockers)
    unknown = dict.fromkeys(
        ("lease_s", "prefer", "serve_after_outage_s", "paused", "armed", "has_lease")
    )
    return {
        "name": volume["name"],
        "ready": not blockers,
        "primary": primaries[-1] if primaries else None,
        **(volume.get("failover") or {"engine": "manual" if is_manual else None, **unknown}),
        "blockers": blockers,
    }


def _render(report: dict[str, Any], told: dict[tuple[str, ...], str]) -> str:
    """Return a volume's lines. `told` collects the first volume that has each blocker."""
    facts = [f"primary {report['primary'] or 'unknown'}"]
    if report["lease_s"] is not None:
        facts += [f"engine {report['engine']}", f"lease {report['lease_s']:g} s"]
    if report["prefer"]:
        facts.append(f"prefers {report['prefer']}")
    verdict = "a failover would work" if report["ready"] else "no automatic failover now"
    codes = {blocker["code"] for blocker in report["blockers"]}
    if codes and codes <= {"VOTER_DOWN", "VOTER_BEHIND"}:
        # A crash of the daemon takes no voter with it, and may still fail over.
        verdict = "no automatic failover if a machine is lost"
    lines = [f"{report['name']}: {verdict} ({', '.join(facts)})"]
    for blocker in report["blockers"]:
        title = f"  {one_line(blocker['code'])} on {one_line(blocker['node'])}"
        gist = (title, *(for_any_volume(blocker[key], report["name"]) for key in ("why", "next")))
        if (first := told.setdefault(gist, report["name"])) != report["name"]:
            lines.append(f"{title}, as for {first}")
            continue
        lines.append(title)
        lines += _why_and_next(blocker["why"], blocker["next"])
    return "\n".join(lines)


def _all_names(session: Session) -> tuple[list[str], str]:
    """Return this node's volumes and the catalogue's, and why some may be missing, or ""."""
    status, stale = session.client.status(), ""
    names = [each["name"] for each in status.get("volumes", [])]
    if "cluster" in status:
        cluster = session.client.run(ClusterList())
        names += [each["name"] for each in cluster["volumes"] if each["id"]]
        stale = cluster["stale"]
    return list(dict.fromkeys(names)), stale


def _set_paused(session: Session, volume: str | None, verb: str) -> None:
    """Run `verb` on each volume. A volume that refuses does not keep it from the others."""
    wanted, stale = ([volume], "") if volume else _all_names(session)
    done: list[str] = []
    failures: list[ReplError] = []
    for name in wanted:
        try:
            session.client.run(FailoverPause() if verb == "pause" else FailoverResume(), name)
        except ReplError as error:
            failures.append(error)
            if isinstance(error, DaemonUnreachable) or error.code in _NODE_WIDE_CODES:
                break
        else:
            done.append(name)
    if failures and len(wanted) == 1:
        raise failures[0]
    if failures:
        first, left = failures[0], ", ".join(name for name in wanted if name not in done)
        outcome = f"{verb.capitalize()}d: {', '.join(done) or 'none'}. Not {verb}d: {left}."
        what = f"{first.what.rstrip('.')}. {outcome}"
        raise type(first)(what, first.why, first.advice, code=first.code)
    if stale:
        raise Refused(
            f"{verb.capitalize()}d: {', '.join(done) or 'none'}. The cluster may have more.",
            f"the catalogue cannot be read: {stale}",
            Advice("replctl failover status", "then repeat the command"),
            code="CATALOGUE_UNAVAILABLE",
        )
    sentence = f"The failover of {', '.join(done)} is {verb}d."
    sentence += " That is stored in etcd, and holds for both nodes."
    if verb == "pause":
        sentence += f" To end the pause:  replctl failover resume {volume or ''}".rstrip()
    reply = {"paused": verb == "pause", "volumes": done}
    session.done(reply, sentence if done else "No volumes are configured.")
