"""`replctl list`: all nodes and volumes of the cluster."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import click

from repl.api.cluster_commands import ClusterList
from repl.api.orders import request
from repl.api.schema import ClusterMessage, ClusterStatus, conform
from repl.cli import parameters
from repl.cli.commands.status import print_verdict
from repl.cli.output import Session, pass_session
from repl.health import cluster_view, disk_view, folding, health, usage_view
from repl.messages.errors import NoSuchThing
from repl.messages.plurals import counted
from repl.messages.sanitize import one_line

#: Without --all, no more healthy volumes are shown than fill this many rows.
ROWS_MAX = 40


@click.command("list")
@click.argument("name", metavar="[VOL]", type=parameters.VOLUME, required=False)
@click.option("--all", "shows_all", is_flag=True, help="Show all healthy volumes and all messages.")
@click.option(
    "--deleted",
    is_flag=True,
    help="Show the deleted volumes and former replicas that the nodes still keep.",
)
@click.option("--usage", is_flag=True, help="Show the space of each replica, the largest first.")
@click.option(
    "--check",
    is_flag=True,
    help="Print one line, and exit with 0 (ok), 10 (degraded) or 11 (critical).",
)
@pass_session
def list_(
    session: Session, name: str | None, shows_all: bool, deleted: bool, usage: bool, check: bool
) -> int:
    """Show the cluster's nodes and volumes, those that need attention first.

    With VOL, show that volume, its usage and its settings. --check then checks only that volume.
    """
    if check and deleted:
        raise click.UsageError("--check cannot be combined with --deleted.")
    if usage and (check or deleted):
        raise click.UsageError("--usage cannot be combined with --check or --deleted.")
    reply = request(session.client, ClusterList())
    if deleted:
        # The import would double the time of a plain `list`.
        from repl.cli.commands.catalogue import require_wastebasket

        require_wastebasket(reply)
        _list_deleted(session, reply, name)
        return 0
    if name is not None:
        reply["deleted"] = [each for each in reply.get("deleted", ()) if each["name"] == name]
        reply["volumes"] = [each for each in reply["volumes"] if each["name"] == name]
        if not reply["volumes"]:
            why = "it is in the wastebasket" if reply["deleted"] else ""
            advice = f"replctl list {name} --deleted" if why else "replctl list"
            raise NoSuchThing(f"The cluster has no volume {name}.", why, advice)
    cluster = conform(ClusterStatus, reply)
    if name is not None:
        cluster |= {"nodes": [], "voters": [], "strays": []}  # their findings are not this volume's
        reply |= folding.to_json(cluster)
    if check:
        return _check(session, cluster, name)
    session.object(reply)
    if usage:
        _list_usage(session, cluster)
        return 0
    volumes = cluster["volumes"]
    needy = sum(each["level"] != "ok" or bool(each["why"]) for each in volumes)
    shown = volumes if shows_all else volumes[: max(needy, ROWS_MAX)]
    messages = folding.messages(cluster)
    lines = []
    if name is None:
        lines.append(cluster_view.headline(cluster))
        lines += [line for each in messages if each["is_in_headline"] for line in _advice(each)]
        lines.append("")
        messages = [each for each in messages if not each["is_in_headline"]]
        rows = [cluster_view.node_row(cluster, each) for each in cluster["nodes"]]
        rows += map(cluster_view.witness_row, cluster_view.witnesses(cluster))
        lines += [*_table(cluster_view.NODE_HEADS, rows), ""]
        if rows := disk_view.rows(cluster):
            lines += [*_table(disk_view.HEADS, rows), ""]
    if shown:
        rows = [cluster_view.volume_row(cluster, each) for each in shown]
        lines += _table(*cluster_view.with_labels(cluster_view.VOLUME_HEADS, rows, shown))
    if len(shown) < len(volumes):
        rest = counted(len(volumes) - len(shown), "more healthy volume")
        lines.append(f"and {rest}:  replctl list --all")
    lines += _paragraphs(messages, shows_all)
    if staying := sum(bool(each["why"]) for each in cluster.get("deleted", ())):
        kept = counted(staying, "former replica")
        lines += ["", f"{kept} will not expire:  replctl list --deleted"]
    if name is not None:
        lines += ["", *_table(usage_view.HEADS, usage_view.rows(volumes))]
        lines += ["", *cluster_view.settings_lines(reply["volumes"][0]["settings"])]
        lines.append(f"All its settings, with their defaults:  replctl get {name}")
    session.data("\n".join(map(one_line, lines)).rstrip())
    return 0


def _paragraphs(messages: list[ClusterMessage], shows_all: bool) -> list[str]:
    """Return the lines of the messages that follow the tables."""
    shown = messages if shows_all else messages[: cluster_view.MESSAGES_MAX]
    lines = []
    for message in shown:
        lines += ["", message["sentence"], *_advice(message)]
    if len(shown) < len(messages):
        rest = counted(len(messages) - len(shown), "more message")
        lines += ["", f"and {rest}:  replctl list --all"]
    return lines


def _advice(message: ClusterMessage) -> list[str]:
    labelled = (("Why ", message["why"]), ("Next", message["next"]))
    return [f"{label}  {text}" for label, text in labelled if text]


def _check(session: Session, cluster: ClusterStatus, name: str | None) -> int:
    findings, level = health.of_cluster(cluster), cluster_view.level(cluster)
    line = cluster_view.sentence(cluster)
    if name is not None and not cluster["stale"]:
        line = f"{name}: {findings[0].sentence if findings else 'healthy'}"
    found = {"node": cluster["node"], **folding.to_json(cluster)}
    return print_verdict(session, level, f"{level.name} {line}", found)


def _list_usage(session: Session, cluster: ClusterStatus) -> None:
    lines = _table(usage_view.HEADS, usage_view.rows(cluster["volumes"]))
    if kept_bytes := sum(each["used_bytes"] for each in cluster.get("deleted", ())):
        kept = usage_view.size_cell(kept_bytes)
        lines += ["", f"The wastebaskets hold {kept} more:  replctl list --deleted"]
    if cluster["stale"]:
        lines += ["", cluster_view.sentence(cluster)]
    session.data("\n".join(map(one_line, lines)))


def _list_deleted(session: Session, reply: dict[str, Any], name: str | None) -> None:
    reply["deleted"] = [each for each in reply.get("deleted", ()) if name in (None, each["name"])]
    session.object({key: reply[key] for key in ("node", "stale", "deleted")})
    cluster = conform(ClusterStatus, reply)
    kept, lines = cluster["deleted"], ["The wastebasket is empty."]
    if kept:
        rows = list(map(cluster_view.kept_row, kept))
        lines = _table(*cluster_view.with_labels(cluster_view.KEPT_HEADS, rows, kept))
    for each in (each for each in kept if each["why"]):
        lines += ["", f"{each['name']}: {each['why']}"]
        lines += [f"Next  {each['next']}"] if each["next"] else []
    unheard = [each["name"] for each in cluster["nodes"] if not each["up"]]
    if cluster["stale"]:
        lines += ["", cluster_view.sentence(cluster)]
    elif unheard:
        lines += ["", f"Nodes that are down may keep more: {', '.join(unheard)}"]
    session.data("\n".join(map(one_line, lines)))


def _table(heads: tuple[str, ...], rows: Iterable[tuple[str, ...]]) -> list[str]:
    table = [heads, *rows]
    widths = [max(len(row[column]) for row in table) for column in range(len(heads))]
    return ["  ".join(map(str.ljust, row, widths)).rstrip() for row in table]
