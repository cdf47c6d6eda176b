"""`replctl backup`: write backups into a store, read them, check them and delete them.

The commands import `repl.backup` when they run, so that help and completion do not load its
libraries.
"""

from __future__ import annotations

import contextlib
import dataclasses
import multiprocessing
import signal
import time
from collections.abc import Callable, Container
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from repl.api.commands import BackupDue
from repl.attach.host import shell
from repl.attach.host.host import Host
from repl.attach.mount import image
from repl.cli import parameters, stores
from repl.cli.commands import restore, standby
from repl.cli.commands.attach import attachments
from repl.cli.output import Session, format_time, pass_session
from repl.config import kinds
from repl.config.backups import READ_BACK_PERCENT
from repl.messages.errors import Refused, ReplError, UsageError, from_json
from repl.messages.units import format_size, parse_size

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

    In place of a backup's ID, write `latest`, or `VOL@latest` if the store has several volumes.
    """


for _command in (restore.restore, standby.follow, standby.update, standby.activate, standby.mark):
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
@stores.options
@pass_session
def upgrade(session: Session, /, **where: Any) -> None:
    """Lock release 0.3 out of STORE, because its prunes ignore lines.

    Run it once no node and no standby of that release uses the store. No backup changes.
    """
    store = stores.resolve(session.client, **where).open()
    if changed := store.admits_0_3:
        store.upgrade()
    sentence = f"Release 0.3 can{' no longer' if changed else 'not'} use {store.location}."
    session.done({"store": store.location, "changed": changed}, sentence)


@backup.command()
@parameters.volume
@stores.options
@click.option(
    "--full",
    is_flag=True,
    help="Read everything, report what the change map missed, and read back each chunk that the "
    "store has already.",
)
@click.option(
    "--rate",
    metavar="RATE",
    type=parameters.Parsed("rate", kinds.rate),
    help="Read at most so much, such as 50MiB/s.",
)
@click.option("--here", is_flag=True, help="Read this node's replica, also if it is the primary's.")
@click.option(
    "--overrule", is_flag=True, help="Let the schedule go on, although a standby was activated."
)
@pass_session
def create(
    session: Session,
    /,
    volume: str,
    full: bool,
    rate: int | None,
    here: bool,
    overrule: bool,
    **where: Any,
) -> None:
    """Back VOL up. Run it on any node.

    A primary leaves the work to its secondary, if that is in sync and its daemon can open the same
    store: by the same name, or with the same paths. No key or credential is sent to it. A node
    without a replica leaves it to the secondary or the primary in the same way.

    The backup reads a snapshot of its own, and deletes that afterwards. If the node knows the
    changes since a backup in STORE, only those are read.
    """
    from repl.backup import activations
    from repl.backup.snapshot import line_of
    from repl.cli.backup_run import Run

    access, done = stores.resolve(session.client, **where), None
    store = access.open()
    found = session.client.volume_here(volume) if here else session.client.volume(volume)
    maker = found.get("answered_by")
    if overrule:
        activations.overrule(store, line_of(session.client, volume)["root"])
    with stores.running(volume) as progress:
        run = Run(session.client, volume, store, full, rate, progress)
        if not here and (peer := run.better_peer()):
            try:
                done = run.on_daemon(access, of_peer=True)
            except ReplError as error:
                cause = f"{error.what.rstrip('.')}: {error.why}  [{error.code}]"
                session.say(
                    f"{maker or 'This node'} makes the backup, because {peer} cannot. {cause}"
                )
        done = done or (run.on_daemon(access, of_peer=False) if maker else run.here())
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
@click.option("--known-store")
@click.option("--period", type=int)
@click.option("--keep", multiple=True)
@click.option("--read-back", type=float, default=READ_BACK_PERCENT)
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
    known_store: str | None,
    period: int | None,
    keep: tuple[str, ...],
    read_back: float,
    now: int,
    **where: Any,
) -> None:
    """Back VOL up as a child of the daemon, for the schedule or for an operator on the peer."""
    from repl.backup.schedule import Rules
    from repl.cli.backup_run import Run, other_store, replaced_store

    store = stores.resolve(session.client, **where).open()
    if store_id not in (None, store.id):
        raise other_store(store.location, "it has another id")
    if known_store not in (None, store.id):
        raise replaced_store(store, volume)
    counts = {rule: int(count) for rule, _, count in (each.partition("=") for each in keep)}
    with stores.running(volume):
        run = Run(session.client, volume, store, full, rate, lambda _done, _total: None, name)
        session.object(
            run.take_turn(Rules(period, counts, read_back), now) if period else run.here()
        )


_TITLES = ("ID", "VOLUME", "NODE", "TAKEN", "SIZE", "ADDED", "LINE")


@backup.command("list")
@stores.options
@pass_session
def list_(session: Session, /, **where: Any) -> None:
    """List the backups, oldest first. ADDED is what a backup sent to the store."""
    from repl.api.cluster_view import with_claims
    from repl.backup import lines, proof, schedule

    damaged: list[Damaged] = []
    store, now_s = stores.resolve(session.client, **where).open(), int(time.time())
    backups = list(store.manifests(damaged.append))[::-1]
    heads, warnings, lacking = [each[0] for each in lines.by_line(backups)], [], set[str]()
    for volume in sorted({each.volume for each in heads}):
        own = [each for each in heads if each.volume == volume]
        lacking.update(proof.load(store, volume, now_s).damaged)
        if len(rivals := lines.contenders(own)) > 1:
            warnings.append(
                f"the lines {', '.join(each.line for each in rivals)} of {volume} compete"
            )
    if store.admits_0_3 and len(heads) > len({each.volume for each in heads}):
        warnings.append(schedule.warning_of_0_3(store))
    found = [each.summary() | {"is_damaged": each.id in lacking} for each in backups]
    warnings += [f"backup {each.id} is damaged" for each in backups if each.id in lacking]
    unreadable = [each.key.partition("/")[2] for each in damaged]
    session.object({"backups": found, "damaged": unreadable, "warnings": warnings})
    titles, cells = with_claims(_TITLES, list(map(_row, found)), found)
    rows = [titles, *cells]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows if found else ():
        session.data("  ".join(map(str.ljust, row, widths)).rstrip())
    for warning in (*(each.why for each in damaged), *warnings):
        session.say(f"Warning: {warning}.")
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
    from repl.backup.restore import BackupImage

    access = stores.resolve(session.client, location, key_file, credentials_file)
    store, manifest = _open_in_child(access.backend(), access.key(), backup_id)
    source, backup_id = BackupImage(store, manifest), manifest.id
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
    from repl.backup.choosing import named
    from repl.backup.store import Store, read_config

    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)

    def fetch() -> None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        try:
            config = read_config(backend)
            sender.send((config, named(Store(backend, config, key), backup_id)))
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
@click.option("--read-data", is_flag=True, help="Also fetch every chunk, and check its content.")
@pass_session
def check(session: Session, /, read_data: bool, **where: Any) -> None:
    """Check that the store has all that its backups need.

    A damaged chunk is marked. If the volume still has its data, the next backup stores it again,
    which also heals the older backups. A schedule does all this by itself.
    """
    from repl.backup.check import check
    from repl.backup.schedule import record_check

    store, began_s = stores.resolve(session.client, **where).open(), int(time.time())
    with stores.running("pages", str) as progress:
        found = check(store, read_data=read_data, progress=progress)
    with contextlib.suppress(ReplError):  # the store may be read-only
        record_check(store, found, began_s, has_read=read_data)
    hit = {name for name, ids in found.volumes.items() if {*ids} & {*found.damaged_backups}}
    _wake_schedules(session, found.volumes if read_data else hit)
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


def _wake_schedules(session: Session, volumes: Container[str] = ()) -> None:
    """Have these volumes' schedules look into their stores, and those that know of damage."""
    with contextlib.suppress(ReplError):  # no daemon may run here
        for each in session.client.status()["volumes"]:
            found = each.get("backup") or {}
            if found.get("store") and (found.get("damaged") or each["name"] in volumes):
                session.client.run(BackupDue(), each["name"])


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
    "--delete-line", metavar="LINE", multiple=True, help="Delete all backups of this line."
)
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
    delete_line: tuple[str, ...],
    dry_run: bool,
    alone: bool,
    **counts: int | None,
) -> None:
    """Delete the backups that no --keep rule keeps, and the chunks that no backup needs.

    The rules apply to each line of each volume by itself, in UTC, and keep its last backup. Without
    a rule, every backup is kept. Other backups and prunes may run meanwhile.
    """
    from repl.backup import choosing, lines, proof
    from repl.backup.check import check_some
    from repl.backup.prune import prune

    store = stores.resolve(session.client, location, key_file, credentials_file).open()
    unwanted = {choosing.named(store, it).id if choosing.is_latest(it) else it for it in delete}
    for backup_id in unwanted:
        store.require_backup(backup_id)
    keep = {rule.removeprefix("keep_"): count for rule, count in counts.items() if count}
    # `prune` refuses a damaged manifest, unless --delete names it.
    backups = list(store.manifests(lambda _: None, volume)) if keep or delete_line else []
    for line in delete_line:
        if not (ids := [each.id for each in backups if each.line == line]):
            raise choosing.no_backup(store, f"the line {line!r}")
        unwanted.update(ids)
    if keep:
        proofs = (proof.load(store, it, int(time.time())) for it in {b.volume for b in backups})
        damaged = {backup_id for each in proofs for backup_id in each.damaged}
        if store.damaged():  # a check may have been unable to record all that it has marked
            damaged.update(check_some(store, [each.id for each in backups], (), ()).damaged_backups)
        ruled = [each for each in backups if each.id not in unwanted]
        unwanted.update(lines.expired(ruled, keep, damaged))
    reply: dict[str, Any] = {"deleted": sorted(unwanted), "dry_run": dry_run}
    sentence = f"Backups that would be deleted: {len(unwanted)}."
    if not dry_run:
        done = prune(store, unwanted, alone=alone)
        _wake_schedules(session)
        reply |= dataclasses.asdict(done)
        sentence = f"Backups deleted: {len(unwanted)}. Chunks deleted: {done.deleted_chunks}."
        if done.unfinished:
            sentence += " Another backup or prune is running, or was killed: see --alone."
    for backup_id in reply["deleted"]:
        session.data(backup_id)
    session.done(reply, sentence)
