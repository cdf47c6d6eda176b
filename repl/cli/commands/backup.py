"""`replctl backup`: write backups into a store, read them, check them and delete them.

The commands import `repl.backup` when they run, so that help and completion do not load its
libraries.
"""

from __future__ import annotations

import dataclasses
import multiprocessing
import signal
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from repl.attach.host import shell
from repl.attach.host.host import Host
from repl.attach.mount import image
from repl.cli import parameters, stores
from repl.cli.commands import standby
from repl.cli.commands.attach import attachments
from repl.cli.output import Session, format_time, pass_session
from repl.config import kinds
from repl.vocabulary.errors import Refused, ReplError, UsageError, from_json
from repl.vocabulary.units import format_size, parse_size

if TYPE_CHECKING:
    from repl.backup.backend import Backend
    from repl.backup.manifest import Manifest
    from repl.backup.store import Damaged, Store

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
    configuration. A name needs no options, and wins over a directory of that name.
    """


for _command in (standby.follow, standby.update, standby.activate):
    backup.add_command(_command)


@backup.command()
@stores.options
@click.option("--no-key", is_flag=True, help="Do not encrypt: the store's holder can read it all.")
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
    """Make a store in an empty place, and the key file if there is none."""
    from repl.backup.keys import make_key
    from repl.backup.store import Store, require_empty

    access = stores.resolve(session.client, location, key_file, credentials_file, is_new=True)
    key_file = access.key_file
    if no_key == (key_file is not None):
        why = "it needs either a key file or --no-key"
        raise UsageError("No store is made.", why, "replctl backup init STORE --key-file KEY")
    backend = access.backend()
    if key_file and key_file.resolve().is_relative_to(Path(backend.location).resolve()):
        why = "the key would lie in the store that it protects"
        raise UsageError("No store is made.", why, "give --key-file a path outside the store")
    require_empty(backend)
    is_new = key_file is not None and make_key(key_file)
    Store.init(backend, access.key(), chunk_size)
    warning = "it is not encrypted"
    if key_file:
        warning = f"keep a copy of {key_file} away from these nodes. No backup opens without it"
    session.done(
        {
            "store": backend.location,
            "encrypted": not no_key,
            "key_created": is_new,
            "warnings": [warning],
        },
        f"The store {backend.location} is ready{', with a new key' if is_new else ''}.",
    )


@backup.command()
@parameters.volume
@stores.options
@click.option(
    "--full", is_flag=True, help="Read everything, and report what the change map missed."
)
@click.option(
    "--rate",
    metavar="RATE",
    type=parameters.Parsed("rate", kinds.rate),
    help="Read at most so much, such as 50MiB/s.",
)
@click.option("--here", is_flag=True, help="Read this node's replica, also if it is the primary's.")
@pass_session
def create(
    session: Session, /, volume: str, full: bool, rate: int | None, here: bool, **where: Any
) -> None:
    """Back VOL up. Run it on any node.

    A primary leaves the work to its secondary, if that is in sync and its daemon can open the same
    store: by the same name, or with the same paths. No key or credential is sent to it. A node
    without a replica leaves it to the secondary or the primary in the same way.

    The backup reads a snapshot of its own, and deletes that afterwards. If the node knows the
    changes since a backup in STORE, only those are read.
    """
    from repl.cli.backup_run import Run

    access, done = stores.resolve(session.client, **where), None
    store = access.open()
    found = session.client.volume_here(volume) if here else session.client.volume(volume)
    maker = found.get("answered_by")
    with stores.running(volume) as progress:
        run = Run(session.client, volume, store, full, rate, progress)
        if not here and (peer := run.secondary()):
            try:
                done = run.on_daemon(access, of_secondary=True)
            except ReplError as error:
                cause = f"{error.what.rstrip('.')}: {error.why}  [{error.code}]"
                session.say(
                    f"{maker or 'This node'} makes the backup, because {peer} cannot. {cause}"
                )
        done = done or (run.on_daemon(access, of_secondary=False) if maker else run.here())
    session.done(
        done,
        f"Backup {done['id']} of {volume} is published: {format_size(done['read_bytes'])} read on "
        f"{done['node']}, {format_size(done['stored_bytes'])} stored.",
    )


@backup.command("run", hidden=True)
@parameters.volume
@stores.options
@click.option("--run", "name", required=True)
@click.option("--full", is_flag=True)
@click.option("--rate", type=int)
@click.option("--store-id")
@click.option("--period", type=int)
@click.option("--now", type=int, default=0)
@pass_session
def run_for_daemon(
    session: Session,
    /,
    volume: str,
    name: str,
    full: bool,
    rate: int | None,
    store_id: str | None,
    period: int | None,
    now: int,
    **where: Any,
) -> None:
    """Back VOL up as a child of the daemon, for the schedule or for an operator on the peer."""
    from repl.cli.backup_run import Run, other_store

    store = stores.resolve(session.client, **where).open()
    if store_id not in (None, store.id):
        raise other_store(store.location, "it has another id")
    with stores.running(volume):
        run = Run(session.client, volume, store, full, rate, lambda _done, _total: None, name)
        session.object(run.once_in_period(now, period) if period else run.here())


@backup.command("list")
@stores.options
@pass_session
def list_(session: Session, /, **where: Any) -> None:
    """List the backups, oldest first. ADDED is what a backup sent to the store."""
    damaged: list[Damaged] = []
    store = stores.resolve(session.client, **where).open()
    found = [each.summary() for each in store.manifests(damaged.append)][::-1]
    session.object({"backups": found, "damaged": [each.key.partition("/")[2] for each in damaged]})
    rows = [("ID", "VOLUME", "NODE", "TAKEN", "SIZE", "ADDED"), *map(_row, found)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows if found else ():
        session.data("  ".join(map(str.ljust, row, widths)).rstrip())
    for each in damaged:
        session.say(f"Warning: {each.why}.")
    if not found:
        session.say("The store has no backups. To make one:  replctl backup create VOL STORE")


def _row(each: dict[str, Any]) -> tuple[str, ...]:
    sizes = map(format_size, (each["size_bytes"], each["stored_bytes"]))
    return each["id"], each["volume"], each["node"], format_time(each["made_at_s"]), *sizes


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
    from repl.backup.restore import BackupImage

    access = stores.resolve(session.client, location, key_file, credentials_file)
    source = BackupImage(*_open_in_child(access.backend(), access.key(), backup_id))
    name = f"backup-{backup_id}"
    attachments(session).check_allowed()
    image.check_possible(name)
    done = image.mount(Host(), source, name, directory, partition, allow_nonempty=allow_nonempty)
    session.done(
        {"id": backup_id, **dataclasses.asdict(done)},
        f"Backup {backup_id} is mounted read-only on {done.directory}.",
    )
    session.say(f"Afterwards:  {shell.command('umount', done.directory)}")


def _open_in_child(backend: Backend, key: bytes | None, backup_id: str) -> tuple[Store, Manifest]:
    """Open a backup without a request from this process, whose fork could then make none."""
    from repl.backup.store import Store, read_config

    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)

    def fetch() -> None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        try:
            config = read_config(backend)
            sender.send((config, Store(backend, config, key).manifest(backup_id)))
        except ReplError as error:
            sender.send(error.to_json())

    child = context.Process(target=fetch, daemon=True)
    with receiver:
        with sender:
            child.start()
        try:
            answer = receiver.recv()
        except EOFError as error:
            what, why = f"Backup {backup_id} cannot be opened.", "the process that read it has died"
            raise ReplError(what, why, "see whether it was killed:  dmesg | tail") from error
    child.join()
    if isinstance(answer, dict):
        raise from_json(answer)
    return Store(backend, answer[0], key), answer[1]


@backup.command()
@stores.options
@_ID
@click.argument("file", metavar="FILE", type=parameters.PATH, required=False)
@click.option(
    "--volume", metavar="VOL", type=parameters.VOLUME, help="In place of FILE: write onto VOL."
)
@standby.CONFIRM
@pass_session
def restore(
    session: Session,
    /,
    backup_id: str,
    file: Path | None,
    volume: str | None,
    confirm: str | None,
    **where: Any,
) -> None:
    """Write the backup ID to the new FILE, as a sparse raw image. It needs no daemon or root.

    With --volume, run it on the primary, with the volume's services and clients stopped. It asks
    first, keeps the present data as a snapshot, and writes only what differs. If it is interrupted,
    the volume gets its present data back.
    """
    from repl.backup.restore import restore

    if (file is None) == (volume is None):
        why = "it needs either FILE or --volume VOL"
        raise UsageError("Nothing is restored.", why, "replctl backup restore --help")
    store = stores.resolve(session.client, **where).open()
    manifest = store.manifest(backup_id)
    if file is None:
        standby.restore_onto(session, store, manifest, str(volume), confirm)
        return
    with stores.running(manifest.volume) as progress:
        written_bytes = restore(store, manifest, file, progress)
    sizes = {"size_bytes": manifest.size_bytes, "written_bytes": written_bytes}
    session.done(
        {"id": backup_id, "file": str(file), **sizes},
        f"Backup {backup_id} of {manifest.volume} is restored to {file}.",
    )


@backup.command()
@stores.options
@click.option("--read-data", is_flag=True, help="Also fetch every chunk, and check its content.")
@pass_session
def check(session: Session, /, read_data: bool, **where: Any) -> None:
    """Check that the store has all that its backups need.

    A damaged chunk is marked. If the volume still has its data, the next backup stores it again,
    which also mends the older backups.
    """
    from repl.backup.check import check

    store = stores.resolve(session.client, **where).open()
    with stores.running("pages", str) as progress:
        found = check(store, read_data=read_data, progress=progress)
    if found.damaged_objects:
        examples = [f"{key} is {problem}" for key, problem in found.examples.items()]
        affected = ", ".join(found.damaged_backups) or "none"
        step = "back up again, and check again. Delete a backup that stays damaged:  "
        step += f"replctl backup prune {store.backend.words} --delete ID"
        if not found.damaged_backups:
            step = f"when nothing else uses it:  replctl backup prune {store.backend.words} --alone"
        if not found.is_marked:
            step = "the damage could not be marked. Make the store writable, and check again"
        raise Refused(
            f"The store {store.location} is damaged. Objects: {found.damaged_objects}.",
            "\n".join([f"backups that cannot be restored: {affected}", *examples]),
            step,
            code="BACKUP_DAMAGED",
        )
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
@click.option("--dry-run", is_flag=True, help="Only show which backups would be deleted.")
@click.option(
    "--alone",
    is_flag=True,
    help="Also delete what killed commands left. No other backup or prune may run or be paused.",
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
    dry_run: bool,
    alone: bool,
    **counts: int | None,
) -> None:
    """Delete the backups that no --keep rule keeps, and the chunks that no backup needs.

    The rules apply to each volume by itself, in UTC. Without a rule, every backup is kept. Other
    backups and prunes may run meanwhile.
    """
    from repl.backup.prune import expired, prune

    store = stores.resolve(session.client, location, key_file, credentials_file).open()
    for backup_id in delete:
        store.require_backup(backup_id)
    unwanted = set(delete)
    if keep := {rule.removeprefix("keep_"): count for rule, count in counts.items() if count}:
        # `prune` refuses a damaged manifest, unless --delete names it.
        backups = store.manifests(on_damage=lambda _: None)
        ruled = (each for each in backups if volume in (None, each.volume))
        unwanted.update(expired((each for each in ruled if each.id not in delete), keep))
    reply: dict[str, Any] = {"deleted": sorted(unwanted), "dry_run": dry_run}
    sentence = f"Backups that would be deleted: {len(unwanted)}."
    if not dry_run:
        done = prune(store, unwanted, alone=alone)
        reply |= dataclasses.asdict(done)
        sentence = f"Backups deleted: {len(unwanted)}. Chunks deleted: {done.deleted_chunks}."
        if done.unfinished:
            sentence += " Another backup or prune is running, or was killed: see --alone."
    for backup_id in reply["deleted"]:
        session.data(backup_id)
    session.done(reply, sentence)
