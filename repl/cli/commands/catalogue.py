"""The verbs that change the cluster's catalogue: create, set, move, import, node and disk.

The daemon writes the change. The command then waits for its effect, in short requests.
"""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

import click

from repl.api import cluster_commands as commands
from repl.api import config_edits, orders
from repl.api.images import IMPORT_FORMATS
from repl.api.orders import REQUEST_S, TIMEOUT_S, Reply
from repl.attach.mount.filesystems import MAKERS
from repl.cli import parameters, previews
from repl.cli.commands.wait import DURATION
from repl.cli.confirm import confirm_by_name, has_terminal
from repl.cli.output import Session, pass_session
from repl.cli.targets import unchanged
from repl.cli.terminal import Terminal
from repl.config.constants import NAME_PATTERN, SNAPSHOT_NAME_PATTERN
from repl.health.remarks import listed
from repl.messages import units
from repl.messages.errors import NoSuchThing, NotConfirmed, Refused, UsageError
from repl.messages.sanitize import one_line
from repl.messages.steps import Advice
from repl.system.lifetime import interruptible

#: A volume that has just got in sync may take this long to show so in its nodes' reports.
REPORT_LAG_S = 8.0
_SIZE = parameters.Parsed("size", parameters.volume_size)

F = TypeVar("F", bound=Callable[..., Any])


def waiting_options(timeout_s: float | None, default: str = "no limit") -> Callable[[F], F]:
    limit = f"By default, {default}." if timeout_s is None else f"By default {timeout_s:g} s."
    timeout = click.option(
        "--timeout",
        metavar="TIME",
        type=DURATION,
        default=timeout_s and f"{timeout_s:g}",
        help=f"Stop waiting. {limit}",
    )
    background = click.option(
        "--background",
        is_flag=True,
        help="Do not wait for the result. The cluster carries the request out by itself, and "
        "`replctl list` shows how far it is.",
    )
    return lambda command: timeout(background(command))


def require_wastebasket(cluster: Reply) -> None:
    """Refuse unless the daemon that has given this listing knows the wastebasket."""
    if "deleted" not in cluster:
        what, advice = "The running repld has no wastebasket.", "run it on a node that is upgraded"
        raise Refused(what, "it is of an older release", advice, code="DAEMON_TOO_OLD")


def order(
    session: Session,
    kind: type[commands.OrderCommand],
    subject: str,
    timeout: float | None,
    background: bool,
    **arguments: Any,
) -> Reply:
    """Give an order, and show what it waits for. Raises ReplError."""
    with Terminal(session).waiting(subject) as show:
        return orders.order(session.client, kind, subject, timeout, background, show, **arguments)


def preview(session: Session, kind: type[commands.OrderCommand], **arguments: Any) -> None:
    """Print what a request would destroy. An older daemon refuses this, and runs nothing."""
    arguments["dry_run"] = True
    previews.show(session, orders.request(session.client, kind(**arguments)))


def _confirm_option(metavar: str) -> Callable[[F], F]:
    text = "Continue even if this deletes the only copy of a snapshot."
    return click.option("--confirm", metavar=metavar, help=text)


def _with_confirmation(
    send: Callable[..., Reply],
    kind: str,
    name: str,
    given: str | None,
    identify: Callable[[], object] = lambda: None,
) -> Reply:
    """Send a move or a drain. If it would remove the only copy of a snapshot, ask first.

    kind: "volume" or "node", whichever `name` is the name of.
    identify: returns the id of the volume that has this name.
    """
    command = f"repeat the command with  --confirm {name}"
    if given:
        confirm_by_name(name, given, command, str, kind=kind)
    shown = ""
    while True:
        try:
            return send()
        except NotConfirmed as refusal:
            # More may be at stake by the time the operator has answered. Then it is asked again.
            if given or refusal.why == shown:
                return send(confirm=True)
            if not has_terminal():
                raise
            shown = refusal.why
            with unchanged(f"the {kind} {name}", None, identify):
                confirm_by_name(name, None, command, partial(str, shown), kind=kind)


def _entry_id(session: Session, name: str) -> str | None:
    """Return a volume's id from the catalogue, which knows it even if its nodes are down."""
    volumes = orders.request(session.client, commands.ClusterList())["volumes"]
    return next((each["id"] for each in volumes if each["name"] == name), None)


def finish(session: Session, reply: Reply, sentence: str) -> None:
    """Print an order's result."""
    session.object(reply)
    sentence = sentence if reply["changed"] else f"Nothing has changed. {sentence}"
    pending = "The request is recorded, and runs in the background. Watch it:  replctl list"
    session.say(one_line(sentence) if reply["done"] else pending)
    for note in reply.get("notes", ()):
        session.say(one_line(note))


def lines(values: tuple[str, ...] | list[str]) -> str:
    """Join words as a request takes them. Raises UsageError."""
    if bad := [each for each in values if not each.isprintable()]:
        raise UsageError(f"{bad[0]!r} cannot be used.", "it has a control character")
    return "\n".join(values)


def where(entry: Reply) -> str:
    return _on_nodes(entry["nodes"], entry["primary"])


def _on_nodes(nodes: list[str], primary: str | None) -> str:
    return f"on {listed(nodes)}, and {primary} is primary" if primary else f"on {listed(nodes)}"


def _where_created(entry: Reply) -> str:
    """Like `where`, but without the nodes that a degraded creation has gone on without."""
    if entry["in_sync"] or not entry["primary"]:
        return where(entry)
    in_sync = entry["replicas"]["in_sync"] if entry.get("replicas") else []
    nodes = [node for node in entry["nodes"] if node in in_sync or node == entry["primary"]]
    return f"so far only {_on_nodes(nodes, entry['primary'])}"


@click.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.argument("words", metavar="SIZE [KEY=VALUE]...", nargs=-1)
@click.option(
    "--from",
    "source",
    metavar="FILE|VOL@SNAPSHOT",
    type=click.Path(readable=False),
    help="Copy the data from an image file, a block device or a snapshot. SIZE then defaults to "
    "the size of that source. Write ./A@B for a file of that name.",
)
@click.option(
    "--format",
    "image_format",
    type=click.Choice(IMPORT_FORMATS),
    help="The format of FILE once it is unpacked, by default from its header. Use raw for a "
    "guest's raw disk.",
)
@click.option(
    "--allow-references",
    is_flag=True,
    help="Let FILE take data from the files or URLs that it names, such as a backing file.",
)
@click.option("--only-copy", hidden=True)
@click.option(
    "--mount",
    metavar="DIR",
    type=parameters.DIRECTORY,
    help="Mount it on DIR wherever it is primary. DIR is created.",
)
@click.option("--mkfs", type=click.Choice(sorted(MAKERS)), help="Make this filesystem on it.")
@click.option(
    "--nodes",
    metavar="NODE,NODE[,NODE]",
    help="The nodes for the replicas. By default those with the most free space.",
)
@click.option(
    "--backing",
    metavar="NODE=DEVICE",
    multiple=True,
    help="Keep that node's replica on this blank device, not in a file.",
)
@click.option(
    "--allow-degraded",
    is_flag=True,
    help="Create the volume even if one of its nodes is down or drained. It starts without that "
    "replica.",
)
@waiting_options(None, f"{TIMEOUT_S:g} s, and no limit with --from or replicas=3")
@pass_session
def create(
    session: Session,
    /,
    name: str,
    words: tuple[str, ...],
    source: str | None,
    image_format: str | None,
    allow_references: bool,
    only_copy: str | None,
    mount: str | None,
    mkfs: str | None,
    nodes: str | None,
    backing: tuple[str, ...],
    allow_degraded: bool,
    **waiting: Any,
) -> None:
    """Create VOL on two nodes of the cluster, or with replicas=3 on three.

    KEY=VALUE is any setting that `replctl set` accepts. Without replicas=, the number of replicas
    comes from [cluster] replicas. If a node cannot create its replica, the whole volume is removed
    again.

    FILE is a raw, qcow2, VMDK, VDI, VHD or VHDX image on this node, and needs qemu-img. If it is
    compressed with xz, gzip, zstd or bzip2, it is first unpacked in $TMPDIR or /var/tmp. If the
    import is interrupted, no client can use the incomplete volume, and it is removed.
    """
    if only_copy and source:
        _copy(session, name, source, only_copy)
        return
    has_size = bool(words) and "=" not in words[0]
    if not (has_size or source):
        raise UsageError(f"{name} needs a size.", "", f"replctl create {name} SIZE")
    size_bytes = _SIZE.convert(words[0], None, click.get_current_context()) if has_size else 0
    is_copying = bool(source) or "replicas=3" in words
    waiting["timeout"] = waiting["timeout"] or (None if is_copying else TIMEOUT_S)
    mounts = [f"start+=mount:{mount}"] if mount else []
    later = {"allow_degraded": True} if allow_degraded else {}  # an older daemon does not know it
    arguments: dict[str, Any] = {
        "name": name,
        "size_bytes": size_bytes,
        "nodes": nodes or "",
        "backings": lines(backing),
        "filesystem": mkfs or "",
        "settings": lines([*mounts, *words[has_size:]]),
        **later,
    }
    if source and not _names_snapshot(source):
        reply = _import_image(session, source, image_format, allow_references, arguments, **waiting)
    elif image_format or allow_references:
        why = "--format and --allow-references need --from FILE"
        raise UsageError(f"Cannot create {name}.", why, "write ./A@B for a file of such a name")
    else:
        reply = _create(session, source or "", arguments, **waiting)
    entry = reply["entry"]
    place = _where_created(entry) if allow_degraded else where(entry)
    sentence = f"{name} ({units.format_size(entry['size_bytes'])}) is {place}."
    if "format" in reply:
        sentence += f" It has the data of {source}, read as {reply['format']}."
    if mount and (mkfs or source):
        sentence += f" It is mounted there on {mount}."
    finish(session, reply, sentence)


def _names_snapshot(source: str) -> bool:
    """Return whether --from means VOL@SNAPSHOT. A file of that very name does not change that."""
    volume, _, snapshot = source.partition("@")
    if "/" in source or not (snapshot and NAME_PATTERN.fullmatch(volume)):
        return False
    return bool(SNAPSHOT_NAME_PATTERN.fullmatch(snapshot)) or not os.path.lexists(source)


def _create(session: Session, source: str, arguments: dict[str, Any], **waiting: Any) -> Reply:
    """Create a blank volume, or a copy of a snapshot."""
    name = arguments["name"]
    try:
        return order(session, commands.ClusterCreate, name, **waiting, **arguments, source=source)
    except NoSuchThing as error:
        if os.path.lexists(source):
            error.advice = Advice(f"to import the file of that name, write:  --from ./{source}")
        raise


def _import_image(
    session: Session,
    file: str,
    image_format: str | None,
    allows_references: bool,
    arguments: dict[str, Any],
    timeout: float | None,
    background: bool,
) -> Reply:
    """Create a volume from an image. The imports would slow other commands."""
    from repl.images.importing import Import
    from repl.images.source import opened_image

    name = arguments["name"]
    if background:
        why = "this command reads the image itself, so it cannot run with --background"
        raise UsageError(f"Cannot create {name}.", why, "run it under nohup or systemd-run")
    terminal = Terminal(session)
    with (
        interruptible(),
        opened_image(
            file, image_format, allows_references=allows_references, observer=terminal
        ) as image,
    ):
        return Import(session.client, image, name, terminal, timeout).run(arguments)


def _copy(session: Session, name: str, source: str, snapshot_id: str) -> None:
    """Do the job `CopySnapshot` for a daemon of 0.3. The imports would slow other commands."""
    from repl.backup.restoring.apply import Target
    from repl.backup.restoring.clone import clone

    clone(Target.of(session.client, name), source, snapshot_id)
    session.object({"source": source})


@click.command("set")
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.argument("settings", metavar="[KEY=VALUE]...", nargs=-1)
@click.option(
    "--claim",
    metavar="NAMESPACE/NAME",
    help="Record the volume's PersistentVolumeClaim in Kubernetes. '' removes the record. You may "
    "append ,ext4 or ,xfs or ,block and then ,ReadWriteOncePod.",
)
@click.option(
    "--owner",
    metavar="LABEL",
    help="Record the label by which Proxmox knows it, such as proxmox/repl/vm-100-disk-0. '' "
    "removes the label.",
)
@click.option(
    "--confirm", metavar="VOL", help="Continue even if the new settings delete snapshots."
)
@previews.DRY_RUN
@waiting_options(None, f"{TIMEOUT_S:g} s, and no limit with replicas=")
@pass_session
def set_(
    session: Session,
    /,
    name: str,
    settings: tuple[str, ...],
    claim: str | None,
    owner: str | None,
    confirm: str | None,
    dry_run: bool,
    **waiting: Any,
) -> None:
    """Change the settings of VOL on all its nodes, while it runs.

    The keys are those of a [volumes.VOL] table. KEY+=VALUE and KEY-=VALUE change a list, and KEY=
    removes a key. For example: start+=unit:postgresql snapshots.hourly=24 resync_rate_limit=100M

    If you add a service and it fails to start, it is removed from the list again.

    replicas=3 adds a third replica, and waits until it is in sync. replicas=2 removes one replica:
    a failed one if there is one, and otherwise usually the follower (the third replica). Its node
    keeps it for a while, and `replctl list --deleted` shows it.
    """
    arguments: dict[str, Any] = {"name": name, "settings": lines(settings)}
    if claim is not None:
        arguments["pvc"] = claim
    if owner is not None:
        arguments["owner"] = owner
    if not settings and claim is None and owner is None:
        raise click.UsageError("Missing argument 'KEY=VALUE...'.")
    if dry_run:
        preview(session, commands.ClusterSet, **arguments)
        return
    if confirm is not None:
        command = f"replctl set {name} {shlex.join(settings)} --confirm {name}"
        with unchanged(f"the volume {name}", confirm, partial(_entry_id, session, name)):
            confirm_by_name(name, confirm, command, lambda: f"Snapshots of {name} may be dropped.")
        arguments["confirm"] = True
    is_copying = any(each.startswith("replicas=") for each in settings)
    waiting["timeout"] = waiting["timeout"] or (None if is_copying else TIMEOUT_S)
    reply = order(session, commands.ClusterSet, name, **waiting, **arguments)
    has = "its new" if reply["changed"] else "these"
    finish(session, reply, f"{name} has {has} settings {where(reply['entry'])}.")


@click.command()
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.option(
    "--from",
    "leaving",
    metavar="NODE",
    type=parameters.NODE,
    help="The node that has the replica now.",
)
@click.option(
    "--to",
    metavar="NODE",
    type=parameters.NODE,
    help="The new node. By default the node with the most free space.",
)
@click.option(
    "--backing",
    metavar="DEVICE",
    help="Keep the replica on this blank device of the new node, instead of in a file.",
)
@click.option(
    "--disk",
    metavar="DIR",
    help="The disk to use on the new node. By default the disk with the most free space.",
)
@click.option("--cancel", is_flag=True, help="Cancel the running move, and keep the old replica.")
@_confirm_option("VOL")
@previews.DRY_RUN
@waiting_options(None)
@pass_session
def move(
    session: Session,
    /,
    name: str,
    leaving: str | None,
    to: str | None,
    backing: str | None,
    disk: str | None,
    cancel: bool,
    confirm: str | None,
    dry_run: bool,
    **waiting: Any,
) -> None:
    """Move a replica of VOL to another node, with its snapshots, while VOL is in use.

    The old replica stays in sync until the new one has replaced it. Its node then keeps it for a
    while, and `replctl list --deleted` shows it. If that node is primary, the volume first switches
    to the other node. Ctrl-C does not stop the move.

    If VOL has three replicas, the old one first becomes the follower (the third replica), and then
    stops getting writes. VOL runs on the other two until the new one is in sync.

    With --disk, you can move a replica to another disk of the same node. VOL then has one replica
    fewer until the new one is built. If the old replica has the only copy of a snapshot, the
    command asks first.
    """
    if cancel == bool(leaving) or (cancel and (to or backing or disk)):
        why = "it needs either --from NODE, or --cancel alone"
        raise UsageError(f"Cannot move {name}.", why, f"replctl move {name} --from NODE --to NODE")
    arguments: dict[str, Any] = {
        "leaving": leaving or "",
        "to": to or "",
        "backing": backing or "",
        "cancel": cancel,
    }
    arguments |= {"disk": disk} if disk else {}  # an older daemon does not know it
    if dry_run:
        preview(session, commands.ClusterMove, name=name, **arguments)
        return
    send = partial(order, session, commands.ClusterMove, name, **waiting, name=name, **arguments)
    if cancel:
        reply = orders.cancel_move(session.client, name, send)
    else:
        if confirm:  # the refusal that the confirmation answers does not tell the volume's id
            _entry_id(session, name)
        reply = _with_confirmation(send, "volume", name, confirm, partial(_entry_id, session, name))
    finish(session, reply, f"{name} is {where(reply['entry'])}.")


@click.command("import")
@click.argument("name", metavar="VOL", type=parameters.VOLUME)
@click.option("--only-edit-files", is_flag=True, hidden=True)
@waiting_options(TIMEOUT_S)
@pass_session
def import_(session: Session, /, name: str, only_edit_files: bool, **waiting: Any) -> None:
    """Move the definition of VOL from configuration files into the cluster's catalogue.

    The catalogue is the list of volumes in etcd. VOL stays in use, and each of its two nodes
    removes the volume's table from its configuration files.
    """
    if only_edit_files:  # the job `RemoveTable`, for a daemon of 0.3
        session.object({"files": config_edits.remove_table(session.client, name)})
        return
    until_s = time.monotonic() + REPORT_LAG_S
    while True:
        try:
            reply = order(session, commands.ClusterImport, name, **waiting, name=name)
            break
        except Refused as error:
            if error.code != "PEER_NOT_IN_SYNC" or time.monotonic() >= until_s:
                raise
            time.sleep(REQUEST_S)
    finish(session, reply, f"{name} is in the catalogue, {where(reply['entry'])}.")


@click.group()
def node() -> None:
    """Drain, resume or remove a node of the cluster."""


_node_argument = click.argument("name", metavar="NODE", type=parameters.NODE)


@node.command()
@_node_argument
@click.option("--replicas", is_flag=True, help="Also move its replicas to other nodes.")
@_confirm_option("NODE")
@previews.DRY_RUN
@waiting_options(None)
@pass_session
def drain(
    session: Session,
    /,
    name: str,
    replicas: bool,
    confirm: str | None,
    dry_run: bool,
    **waiting: Any,
) -> None:
    """Move the primaries off NODE, as before a reboot. It gets no new replica until `resume`.

    For each volume with three replicas, NODE becomes the follower (the third replica), so that two
    replicas stay in sync when it stops.
    """
    if dry_run:
        preview(session, commands.NodeDrain, node=name, replicas=replicas)
        return
    waiting["timeout"] = waiting["timeout"] or (None if replicas else TIMEOUT_S)
    send = partial(
        order, session, commands.NodeDrain, name, **waiting, node=name, replicas=replicas
    )
    reply = _with_confirmation(send, "node", name, confirm)
    has = "no replica of the catalogue's volumes" if replicas else "no primary"
    finish(session, reply, f"{name} has {has}. To use it again:  replctl node resume {name}")


@node.command()
@_node_argument
@pass_session
def resume(session: Session, name: str) -> None:
    """Let NODE take primaries and replicas again. No volume moves back by itself."""
    reply = order(session, commands.NodeResume, name, TIMEOUT_S, False, node=name)
    finish(session, reply, f"{name} takes primaries and replicas again.")


@node.command()
@_node_argument
@previews.DRY_RUN
@waiting_options(None)
@pass_session
def remove(session: Session, /, name: str, dry_run: bool, **waiting: Any) -> None:
    """Remove NODE, which must be empty or down. If it is down, its replicas are rebuilt now.

    If NODE is an etcd voter, move its vote with `replctl cluster vote`. To undo the removal, run
    `replctl node resume`.
    """
    if dry_run:
        preview(session, commands.NodeRemove, node=name)
        return
    reply = order(session, commands.NodeRemove, name, **waiting, node=name)
    finish(session, reply, f"{name} is removed from the cluster.")


@click.group()
def disk() -> None:
    """Manage a disk of a node. DIR is its directory in [cluster] backings."""


_disk_argument = click.argument("path", metavar="DIR")


@disk.command()
@_node_argument
@_disk_argument
@pass_session
def mark(session: Session, name: str, path: str) -> None:
    """Register the disk at DIR, so that new replicas can be placed on it. Mount it first."""
    reply = order(session, commands.DiskMark, name, TIMEOUT_S, False, node=name, path=path)
    finish(session, reply, f"{path} on {name} is registered, and can take new replicas.")


@disk.command()
@_node_argument
@_disk_argument
@pass_session
def release(session: Session, name: str, path: str) -> None:
    """Free the reserve of a full, over-committed disk, so that waiting writes continue.

    Use that time to shut clients down or to free space. The reserve is 1 % of the disk, and
    returns by itself once a fifth of the disk is free.
    """
    reply = session.client.run(commands.DiskRelease(node=name, path=path), timeout_s=TIMEOUT_S)
    session.object(reply)
    released = units.format_size(reply["released_bytes"])
    if reply["released_bytes"]:
        session.say(f"Released {released} of {path} on {name}. Free more space now:  replctl list")
    else:
        session.say(f"{path} on {name} has no reserve left. To free space, follow:  replctl list")


@disk.command("drain")
@_node_argument
@_disk_argument
@click.option(
    "--in-place",
    is_flag=True,
    help="Rebuild the replicas on the other disks of NODE instead. Each volume has one replica "
    "fewer meanwhile.",
)
@_confirm_option("NODE")
@previews.DRY_RUN
@waiting_options(None)
@pass_session
def drain_disk(
    session: Session,
    /,
    name: str,
    path: str,
    in_place: bool,
    confirm: str | None,
    dry_run: bool,
    **waiting: Any,
) -> None:
    """Move all replicas from a disk to other nodes, for example before you replace it."""
    arguments: dict[str, Any] = {"node": name, "path": path, "in_place": in_place}
    if dry_run:
        preview(session, commands.DiskDrain, **arguments)
        return
    send = partial(order, session, commands.DiskDrain, name, **waiting, **arguments)
    reply = _with_confirmation(send, "node", name, confirm)
    after = f"Once a new disk is mounted there:  replctl disk mark {name} {shlex.quote(path)}"
    finish(session, reply, f"{path} on {name} has no replica. {after}")


@disk.command("resume")
@_node_argument
@_disk_argument
@pass_session
def resume_disk(session: Session, name: str, path: str) -> None:
    """Use a drained disk again. No replica moves back by itself."""
    reply = order(session, commands.DiskResume, name, TIMEOUT_S, False, node=name, path=path)
    finish(session, reply, f"{path} on {name} is no longer drained.")
