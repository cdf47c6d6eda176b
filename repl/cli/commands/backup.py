"""`replctl backup`: write backups into a store, read them, check them and delete them.

The commands import `repl.backup` when they run, so that help and completion do not load its
libraries.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from repl.attach.host import shell
from repl.attach.host.host import Host
from repl.attach.mount import image
from repl.attach.operations import attachments
from repl.cli import parameters, stores
from repl.cli.commands import restore, standby
from repl.cli.output import Session, format_time, pass_session
from repl.cli.terminal import Terminal
from repl.cluster.catalogue.requests.preview import LostBackup, Preview, describe
from repl.config import kinds
from repl.config.backups import READ_BACK_PERCENT
from repl.messages.errors import UsageError
from repl.messages.units import format_size, parse_size

if TYPE_CHECKING:
    from repl.backup.store.store import Store

Function = TypeVar("Function", bound=Callable[..., Any])
CHUNK_SIZES_BYTES = [64 << 10 << shift for shift in range(7)]
_ID = click.argument("backup_id", metavar="ID")


def _chunk_size(text: str) -> int:
    if (size_bytes := parse_size(text)) not in CHUNK_SIZES_BYTES:
        raise ValueError("must be a power of two from 64 KiB to 4 MiB")
    return size_bytes


@click.group()
def backup() -> None:
    """Keep encrypted, incremental backups in a STORE.

    STORE is a directory, s3://BUCKET/PREFIX, or the NAME of a table [stores.NAME] in the
    configuration. With a name, the key file and the credentials come from that table. If a
    directory has the same name, the table is used.

    In place of a backup's ID, write `latest`, or `VOL@latest` if the store has several volumes.
    """


for _command in (restore.restore, standby.follow, standby.update, standby.activate, standby.mark):
    backup.add_command(_command)


@backup.command()
@stores.options
@click.option(
    "--no-key",
    is_flag=True,
    help="Do not encrypt. Anyone with access to the store can read the backups.",
)
@click.option(
    "--chunk-size",
    metavar="SIZE",
    type=parameters.Parsed("size", _chunk_size),
    default="1MiB",
    show_default=True,
    help="The unit in which changes are read and stored.",
)
@pass_session
def init(
    session: Session,
    location: str,
    key_file: Path | None,
    credentials_file: Path | None,
    no_key: bool,
    chunk_size: int,
) -> None:
    """Create a store in an empty directory or S3 prefix, and the key file if it is missing."""
    access = stores.resolve(session, location, key_file, credentials_file, is_new=True)
    key_file = access.key_file
    if no_key == (key_file is not None):
        why = "it needs either a key file or --no-key"
        raise UsageError("No store is made.", why, "replctl backup init STORE --key-file KEY")
    location, is_new = access.init(chunk_size)
    warning = "it is not encrypted"
    if key_file:
        warning = f"keep a copy of {key_file} away from these nodes. No backup opens without it"
    session.done(
        {
            "store": location,
            "encrypted": not no_key,
            "key_created": is_new,
            "warnings": [warning],
        },
        f"The store {location} is ready{', with a new key' if is_new else ''}.",
    )


@backup.command()
@stores.options
@pass_session
def upgrade(session: Session, /, **where: Any) -> None:
    """Stop release 0.3 from using STORE, because its prune can delete a fork's last backup.

    Run it once no node and no standby of that release uses the store. No backup changes.
    """
    store = stores.resolve(session, **where).open()
    if changed := store.admits_0_3:
        store.upgrade()
    sentence = f"Release 0.3 can{' no longer' if changed else 'not'} use {store.location}."
    session.done({"store": store.location, "changed": changed}, sentence)


@backup.command()
@click.argument("volumes", metavar="VOL[,VOL]…")
@stores.options
@click.option(
    "--full",
    is_flag=True,
    help="Read the whole volume, report any changes that the change tracking has missed, and read "
    "back each chunk that the store has already.",
)
@click.option(
    "--rate",
    metavar="RATE",
    type=parameters.Parsed("rate", kinds.rate),
    help="Limit the read rate, such as 50MiB/s.",
)
@click.option(
    "--here", is_flag=True, help="Read this node's replica, even if this node is the primary."
)
@click.option(
    "--overrule",
    is_flag=True,
    help="Restart a schedule that has stopped because a standby was activated, as after a "
    "rehearsal. After a clone of the nodes has used the store, make this backup the latest.",
)
@pass_session
def create(
    session: Session,
    /,
    volumes: str,
    full: bool,
    rate: int | None,
    here: bool,
    overrule: bool,
    **where: Any,
) -> None:
    """Back VOL up. Run it on any node.

    If you run it on the primary, the secondary makes the backup, provided that it is in sync and
    its daemon can open the same store by the same name or paths. No key or credential is sent to
    it. A node without a replica hands the work to the secondary or the primary in the same way.

    The backup is read from a temporary snapshot. If the node has tracked which blocks have changed
    since a backup in STORE, it reads only those.

    If you name several volumes, or VOL mounts others, their backups form a set of one instant. This
    node then does the work, and reads from another node what it has no replica of.
    """
    from repl.backup.taking.run import back_up

    names = [parameters.VOLUME.convert(each, None, None) for each in volumes.split(",")]
    access = stores.resolve(session, **where)
    done = back_up(
        session.client,
        names,
        access,
        Terminal(session),
        full=full,
        rate_bytes_per_s=rate,
        here=here,
        overrule=overrule,
    )
    sentences = [
        f"Backup {each['id']} of {each['volume']} is published: {format_size(each['read_bytes'])} "
        f"read on {each['node']}, {format_size(each['stored_bytes'])} stored."
        for each in (done, *done.get("others", ()))
    ]
    if len(sentences) > 1:
        sentences.append(f"They are of one instant, and form the set {done['set_id']}.")
    session.done(done, "\n".join(sentences))


@backup.command("run", hidden=True)
@parameters.volume
@click.argument("url")
@click.option("--key-file")
@click.option("--credentials-file")
@click.option("--run", required=True)
@click.option("--full", is_flag=True)
@click.option("--rate", "rate_bytes_per_s", default=0)
@click.option("--store-id", "callers_store_id")
@click.option("--known-store", "known_store_id")
@click.option("--period", "every_s", default=0)
@click.option("--keep", multiple=True)
@click.option("--read-back", "read_back_percent", type=float, default=READ_BACK_PERCENT)
@click.option("--now", "now_s", default=0)
@pass_session
def run_for_daemon(session: Session, /, keep: tuple[str, ...], **fields: Any) -> None:
    """Do the job `MakeBackup` for a daemon of 0.3."""
    from repl.api.jobs import MakeBackup
    from repl.backup.taking.run import back_up_for_daemon

    counts = {rule: int(count) for rule, _, count in (each.partition("=") for each in keep)}
    session.object(back_up_for_daemon(session.client, MakeBackup(keep=counts, **fields)))


_TITLES = ("ID", "VOLUME", "NODE", "TAKEN", "SIZE", "ADDED", "FORK")


@backup.command("list")
@stores.options
@pass_session
def list_(session: Session, /, **where: Any) -> None:
    """List the backups, oldest first. ADDED is what a backup sent to the store."""
    from repl.backup.upkeep import upkeep
    from repl.health.cluster_view import with_labels

    found, damaged, warnings = upkeep.list_backups(stores.resolve(session, **where).open())
    unreadable = [each.key.partition("/")[2] for each in damaged]
    session.object({"backups": found, "damaged": unreadable, "warnings": warnings})
    titles, cells = with_labels(_TITLES, list(map(_row, found)), found)
    rows = [titles, *cells]
    if any(each["set_id"] for each in found):
        sets = ["SET", *(each["set_id"] or "-" for each in found)]
        rows = [(*row, cell) for row, cell in zip(rows, sets, strict=True)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows if found else ():
        session.data("  ".join(map(str.ljust, row, widths)).rstrip())
    for warning in (*(each.why for each in damaged), *warnings):
        session.say(f"Warning: {warning}.")
    if deleted := sorted({each["line"] for each in found if each["is_deleted"]}):
        session.say(f"These forks belong to deleted volumes: {', '.join(deleted)}.")
    if not found:
        session.say("The store has no backups. To make one:  replctl backup create VOL STORE")


def _row(each: dict[str, Any]) -> tuple[str, ...]:
    sizes = map(format_size, (each["size_bytes"], each["stored_bytes"]))
    return (
        each["id"],
        each["volume"],
        each["node"],
        format_time(each["made_at_s"]),
        *sizes,
        each["line"],
    )


@backup.command()
@stores.options
@_ID
@click.argument("directory", metavar="DIR", type=parameters.DIRECTORY)
@click.option(
    "--partition",
    metavar="N",
    type=click.IntRange(min=1),
    help="The partition to mount, if several hold a filesystem.",
)
@click.option("--allow-nonempty", is_flag=True, help="Mount even if that hides files in DIR.")
@pass_session
def mount(
    session: Session,
    location: str,
    key_file: Path | None,
    credentials_file: Path | None,
    backup_id: str,
    directory: str,
    partition: int | None,
    allow_nonempty: bool,
) -> None:
    """Mount the backup ID read-only at DIR. Only what you read is fetched.

    Run it as root. It needs FUSE and loop devices, and no daemon. A background process serves the
    mount until `umount DIR`. If a prune deletes the backup meanwhile, reads fail.
    """
    from repl.backup.restoring.forked import open_in_child
    from repl.backup.restoring.passed_names import require_right_volume
    from repl.backup.restoring.restore import BackupImage

    access = stores.resolve(session, location, key_file, credentials_file)
    store, manifest, warnings = open_in_child(
        access.backend(), access.key(), backup_id, access.fates()
    )
    require_right_volume(session.client, store, backup_id, manifest)
    for each in warnings:
        Terminal(session).warn(each)
    source, backup_id = BackupImage(store, manifest), manifest.id
    name = f"backup-{backup_id}"
    attachments(session.client).check_allowed()
    image.check_possible(name)
    done = image.mount(Host(), source, name, directory, partition, allow_nonempty=allow_nonempty)
    session.done(
        {"id": backup_id, **dataclasses.asdict(done)},
        f"Backup {backup_id} is mounted read-only on {done.directory}.",
    )
    session.say(f"Afterwards:  {shell.command('umount', done.directory)}")


@backup.command()
@stores.options
@click.option("--read-data", is_flag=True, help="Also fetch every chunk, and check its content.")
@pass_session
def check(session: Session, /, read_data: bool, **where: Any) -> None:
    """Check that the store has every chunk that its backups need.

    A damaged chunk is recorded as damaged. If the volume still has that data, the next backup
    uploads it again, which also repairs the older backups. A schedule does all this by itself.
    """
    from repl.backup.upkeep import upkeep

    store = stores.resolve(session, **where).open()
    found = upkeep.check_store(session.client, store, Terminal(session, str), read_data=read_data)
    session.done(
        {"backups": found.backups, "chunks": found.chunks, "read_data": read_data},
        f"No damage is found. Backups: {found.backups}. "
        f"Chunks {'read' if read_data else 'present'}: {found.chunks}.",
    )


def _keep_options(command: Function) -> Function:
    periods = {"yearly": "years", "monthly": "months", "weekly": "weeks", "daily": "days"}
    texts = {
        rule: f"Keep the newest backup of each of the last N {unit} that have one."
        for rule, unit in (periods | {"hourly": "hours"}).items()
    }
    for rule, text in (texts | {"last": "Keep the N newest backups."}).items():
        count = click.IntRange(min=1)
        command = click.option(f"--keep-{rule}", metavar="N", type=count, help=text)(command)
    return command


@backup.command()
@stores.options
@_keep_options
@click.option(
    "--volume", metavar="VOL", type=parameters.VOLUME, help="Apply the rules only to VOL."
)
@click.option("--delete", metavar="ID", multiple=True, help="Delete this backup. May be repeated.")
@click.option(
    "--delete-line",
    metavar="FORK",
    multiple=True,
    help="Delete all backups of this fork. `backup list` shows its id.",
)
@click.option("--dry-run", is_flag=True, help="Only show which backups would be deleted.")
@click.option(
    "--alone",
    is_flag=True,
    help="Also delete what killed backups and prunes have left behind. No other backup or prune "
    "may run or be paused.",
)
@pass_session
def prune(
    session: Session,
    /,
    location: str,
    key_file: Path | None,
    credentials_file: Path | None,
    volume: str | None,
    delete: tuple[str, ...],
    delete_line: tuple[str, ...],
    dry_run: bool,
    alone: bool,
    **counts: int | None,
) -> None:
    """Delete the backups that no --keep rule keeps, and the chunks that no backup needs.

    The rules count in UTC, and apply to each volume separately. If a volume's backups have forked,
    as after a forced promotion, they apply to each fork separately. They
    always keep the last backup of a fork. Without a rule, every backup is kept. Other backups and
    prunes may run meanwhile.

    The backups of one set are kept or deleted together, by the rules for its first volume. An
    incomplete set does not count, and the newest complete one always stays.
    """
    from repl.backup.history.choosing import LATEST
    from repl.backup.restoring.passed_names import require_present_names, require_right_volumes
    from repl.backup.upkeep import upkeep

    store = stores.resolve(session, location, key_file, credentials_file).open()
    if volume:  # a plain `latest` would mean the store's only volume, whichever that is
        delete = tuple(f"{volume}@{LATEST}" if each == LATEST else each for each in delete)
    require_right_volumes(session.client, store, delete)
    keep = {rule.removeprefix("keep_"): count for rule, count in counts.items() if count}
    unwanted = upkeep.unwanted_backups(store, volume, keep, delete, delete_line)
    if volume and keep:
        expired = (each for each in store.manifests_of(sorted(unwanted)) if each.id not in delete)
        require_present_names(session.client, store, expired, "No backup is deleted.")
    reply: dict[str, Any] = {"deleted": sorted(unwanted), "dry_run": dry_run}
    warnings = upkeep.broken_sets(store, unwanted) if delete or delete_line else []
    if dry_run and keep:
        warnings += upkeep.shared_names(store, volume, unwanted)
    if warnings:
        reply["warnings"] = warnings
    if dry_run:
        preview = _preview_prune(store, unwanted)
        reply |= preview.as_result()
        session.say(describe(preview, rows_max=None))
        sentence = f"Backups that would be deleted: {len(unwanted)}."
    else:
        done = upkeep.delete_backups(session.client, store, unwanted, alone=alone)
        reply |= dataclasses.asdict(done)
        sentence = f"Backups deleted: {len(unwanted)}. Chunks deleted: {done.deleted_chunks}."
        if done.unfinished:
            sentence += " Another backup or prune is running, or was killed: see --alone."
    # The bare ids are for scripts. On a terminal, the preview has just listed them.
    if not (dry_run and sys.stdout.isatty()):
        for backup_id in reply["deleted"]:
            session.data(backup_id)
    session.done(reply, sentence)


def _preview_prune(store: Store, unwanted: set[str]) -> Preview:
    """Return what a prune would delete. Raises its refusal."""
    from repl.backup.upkeep.prune import require_prunable
    from repl.cluster.catalogue.requests import consequences

    require_prunable(store, unwanted)
    # A backup whose manifest is damaged is known only by its id.
    backups = {backup_id: LostBackup("", backup_id) for backup_id in sorted(unwanted)}
    for each in store.manifests_of(sorted(unwanted)):
        backups[each.id] = LostBackup(each.volume, each.id, each.made_at_s)
    return consequences.of(consequences.Prune(list(backups.values())), consequences.Seen())
