"""The commands of `replctl backup` for a standby, and the steps of any restore onto a volume."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from repl.api.commands import Activate, ActivationMarked, SnapshotDelete, SnapshotList
from repl.api.schema import StandbyStatus, VolumeStatus, conform
from repl.api.standby import EVERY_S, SALVAGED_STEM, snapshot_name
from repl.api.status import read_volume
from repl.attach.client.extents import data_extents
from repl.cli import parameters, stores
from repl.cli.confirm import confirm_by_name
from repl.cli.daemon_volumes import DaemonVolumes
from repl.cli.output import Session, format_time, pass_session
from repl.messages.errors import Refused, ReplError, from_json
from repl.messages.units import format_size, parse_duration

if TYPE_CHECKING:
    from repl.backup.apply import Applied, Target
    from repl.backup.manifest import Manifest
    from repl.backup.store import Store

BUSY_PAUSE_S: Final = 0.5
EVERY_S_MAX: Final = 86400
CONFIRM: Final = click.option("--confirm", metavar="VOL", help="The volume's name, repeated.")
_VOLUME: Final = click.argument("volume", metavar="VOL", type=parameters.VOLUME)
_DOUBT: Final = (
    "it has lost that backup's snapshot or has damage, so its data may differ. Check it:  replctl "
    "verify {volume}"
)
T = TypeVar("T")


def require_primary(session: Session, volume: str) -> VolumeStatus:
    """Return the volume's status. Raises ReplError unless this node is its primary."""
    fields = session.client.volume_here(volume)
    if isinstance(fields.get("problem"), dict):
        raise from_json(fields["problem"])
    found = read_volume(fields)
    if found["role"] != "primary":
        primary = found["export"]["primary"]
        raise Refused(
            f"Nothing is changed on {volume}.",
            "this node is not its primary",
            f"run the command on {primary}" if primary else f"replctl promote {volume}",
            code="NOT_PRIMARY",
        )
    return found


def target_of(session: Session, volume: str) -> Target:
    from repl.backup.apply import Target

    return Target(session.client, DaemonVolumes(session.client).address(volume), volume)


def apply_onto(
    store: Store,
    manifest: Manifest,
    target: Target,
    before: StandbyStatus | None,
    after: StandbyStatus | None,
    **options: bool,
) -> Applied:
    from repl.backup.apply import apply
    from repl.backup.standby import tidy

    with (
        stores.running(f"{target.volume}: compared") as comparing,
        stores.running(f"{target.volume}: written") as writing,
    ):
        done = apply(store, manifest, target, before, after, comparing, writing, **options)
    tidy(
        target, after, (done.undo, *map(snapshot_name, (manifest.id, SALVAGED_STEM + manifest.id)))
    )
    return done


def reply_of(volume: str, manifest: Manifest, done: Applied) -> dict[str, Any]:
    return {"volume": volume, "id": manifest.id, **dataclasses.asdict(done)}


def amounts(manifest: Manifest, done: Applied) -> str:
    taken, written = format_time(manifest.made_at_s), format_size(done.written_bytes)
    return f"backup {manifest.id}, taken {taken} on {manifest.node}: {written} written"


def confirm_loss(volume: str, given: str | None, loss: str) -> None:
    command = f"repeat the command with  --confirm {volume}"
    confirm_by_name(volume, given, command, lambda: f"If you go on, {loss}.", loss)


def _interval(text: str) -> int:
    if not 1 <= (seconds := round(parse_duration(text))) <= EVERY_S_MAX:
        raise ValueError("must be from 1s to 24h")
    return seconds


@click.command()
@stores.options
@click.argument("source", metavar="SOURCE", type=parameters.VOLUME)
@_VOLUME
@click.option(
    "--every",
    metavar="TIME",
    type=parameters.Parsed("time", _interval),
    default=f"{EVERY_S}s",
    show_default=True,
    help="How often the daemon looks for a new backup.",
)
@click.option(
    "--line", metavar="LINE", default="", help="By default the line of the latest backup."
)
@CONFIRM
@pass_session
def follow(
    session: Session,
    /,
    source: str,
    volume: str,
    every: int,
    line: str,
    confirm: str | None,
    **where: Any,
) -> None:
    """Make VOL a read-only standby, which applies each new backup of the volume SOURCE.

    Run it on the primary of VOL. It returns once VOL holds the newest backup, and the daemon goes
    on from there. VOL grows with SOURCE. Unless VOL is blank, the command asks first, and a
    snapshot keeps its data. A standby follows one line of SOURCE. Repeat the command to change what
    it follows.
    """
    from repl.backup import choosing
    from repl.backup.standby import holding, is_successor, make_room

    access = stores.resolve(session.client, **where)
    store, before = access.open(), require_primary(session, volume).get("standby")
    manifest, target = choosing.latest(store, source, line), target_of(session, volume)
    if before is not None or not is_blank(session, target):
        confirm_loss(volume, confirm, f"the backups of {source} replace the data of {volume}")
    # A named store is looked up at each update, so that a change of the configuration applies.
    key_file = access.key_file if where["key_file"] or not access.name else None
    credentials = access.credentials_file if where["credentials_file"] or not access.name else None
    followed = {
        "store": access.name or store.location,
        "key_file": str(key_file or ""),
        "credentials_file": str(credentials or ""),
        "source": source,
        "every_s": every,
    }
    after = holding(conform(StandbyStatus, followed), manifest)
    make_room(target, manifest)
    # The standby may hold data that no backup of the store has.
    keeps_undo = before is None or not is_successor(manifest, before)

    def attempt() -> Applied:
        held = require_primary(session, volume).get("standby")
        return apply_onto(store, manifest, target, held, after, keeps_undo=keeps_undo)

    done = patiently(session, volume, attempt)
    reply = reply_of(volume, manifest, done) | {"standby": after}
    if not keeps_undo:
        reply["undo"] = None
    elif before is None and not done.read_bytes:  # the volume was blank
        with contextlib.suppress(ReplError):
            session.client.run(SnapshotDelete(name=done.undo), volume)
            reply["undo"] = None
    warnings = []
    if store.location.startswith("s3://") and access.credentials_file is None:
        warnings.append("the daemon lacks this shell's S3 credentials. Give --credentials-file")
    if manifest.volume_id == session.client.run(SnapshotList(), volume)["volume_id"]:
        warnings.append(f"that backup is this volume's own. Another {source} must make the next")
    session.done(
        reply | {"warnings": warnings},
        f"{volume} is a standby of {source}. It holds {amounts(manifest, done)}.",
    )
    if reply["undo"]:
        session.say(f"Its former data is kept as snapshot {done.undo}.")


def is_blank(session: Session, target: Target) -> bool:
    size_bytes = session.client.volume(target.volume)["size_bytes"]
    if session.client.run(SnapshotList(), target.volume)["summary"]["rollback"]:
        return False
    return next(data_extents(target.address, target.volume, size_bytes), None) is None


def patiently(session: Session, volume: str, attempt: Callable[[], T]) -> T:
    """Repeat an attempt while the daemon's own update, or its undoing, is in the way."""
    is_told = False
    while True:
        try:
            return attempt()
        except Refused as refusal:
            if refusal.code not in ("VOLUME_BUSY", "IS_STANDBY"):
                raise
        if not is_told:
            session.say(f"Waiting for another change of {volume}:  replctl status {volume}")
        is_told = True
        time.sleep(BUSY_PAUSE_S)


def _standby(session: Session, volume: str) -> StandbyStatus:
    if not (found := require_primary(session, volume).get("standby")):
        why = "it is an ordinary volume"
        step = f"to make it one:  replctl backup follow STORE SOURCE {volume}"
        raise Refused(f"{volume} is not a standby.", why, step, code="NOT_STANDBY")
    return found


def _store_of(session: Session, standby: StandbyStatus) -> Store:
    files = (standby["key_file"], standby["credentials_file"])
    key_file, credentials_file = (Path(each) if each else None for each in files)
    return stores.resolve(session.client, standby["store"], key_file, credentials_file).open()


def _update(session: Session, volume: str, *, always: bool = False) -> dict[str, Any]:
    """Apply the newest backup. With `always`, also compare a standby that seems to hold it."""
    from repl.backup.standby import check_again, holding, is_whole, make_room, next_backup

    before, target = _standby(session, volume), target_of(session, volume)
    store = _store_of(session, before)
    manifest, question = next_backup(store, before, volume)
    reply = {"volume": volume, "id": before["backup"], "read_bytes": 0, "written_bytes": 0}
    if manifest and (always or manifest.id != before["backup"] or not is_whole(target, before)):
        make_room(target, manifest)
        done = apply_onto(store, manifest, target, before, holding(before, manifest))
        reply = reply_of(volume, manifest, done)
        del reply["undo"]
        check_again(target)
    if question is not None:
        raise question
    return reply


@click.command()
@_VOLUME
@pass_session
def update(session: Session, volume: str) -> None:
    """Apply the newest backup to the standby VOL now. The daemon also does that by itself."""
    reply = patiently(session, volume, lambda: _update(session, volume))
    written = format_size(reply["written_bytes"])
    session.done(reply, f"{volume} holds backup {reply['id']}: {written} written.")


@click.command()
@_VOLUME
@click.option("--as-is", is_flag=True, help="Do not ask the store for a newer backup.")
@pass_session
def activate(session: Session, volume: str, as_is: bool) -> None:
    """Make the standby VOL an ordinary volume, after it has applied the newest backup.

    Run it on the primary of VOL. The source's site must have stopped: nothing here fences it. The
    volume begins a new line, and marks the store, which stops the source's schedule if it returns.
    """
    from repl.backup.standby import is_whole, tidy

    _standby(session, volume)
    try:
        if not as_is:
            patiently(session, volume, lambda: _update(session, volume, always=True))
    except ReplError as error:
        step = f"or use the backup that it holds:  replctl backup activate {volume} --as-is"
        error.next_step += f"\n{step}"
        raise

    target = target_of(session, volume)

    def attempt() -> tuple[StandbyStatus, bool]:
        held = _standby(session, volume)
        is_sure = is_whole(target, held)
        session.client.run(Activate(), volume)
        return held, is_sure

    held, is_sure = patiently(session, volume, attempt)
    tidy(target, None, [snapshot_name(held["backup"])])
    warnings = [] if is_sure else [_DOUBT.format(volume=volume)]
    try:
        if not as_is:  # otherwise the store may hang, and the daemon waits for it
            _mark(session, volume)
    except ReplError as error:
        warnings.append(f"the store is not marked yet, and the daemon tries again: {error.why}")
    session.done(
        {
            "volume": volume,
            "id": held["backup"],
            "made_at_s": held["made_at_s"],
            "warnings": warnings,
        },
        f"{volume} is an ordinary volume. It {'holds' if is_sure else 'last applied'} backup "
        f"{held['backup']}, taken {format_time(held['made_at_s'])}.",
    )


def _mark(session: Session, volume: str, *, gives_up: bool = False) -> bool:
    """Store the mark of the volume's activation. Return whether that was still to do."""
    from repl.backup.standby import mark_activation

    found = require_primary(session, volume)
    if not (followed := found.get("unmarked")):
        return False
    line, node = found["line"]["root"], found["export"]["primary"] or ""
    if not gives_up:
        mark_activation(_store_of(session, followed), followed, volume, node, line)
    session.client.run(ActivationMarked(root_line=line), volume)
    return True


@click.command()
@_VOLUME
@click.option("--give-up", is_flag=True, help="Stop trying, because the store is lost for good.")
@pass_session
def mark(session: Session, volume: str, give_up: bool) -> None:
    """Tell the store now that the standby VOL was activated. The daemon does that too."""
    sentence = f"{volume} has no activation to tell of."
    if changed := _mark(session, volume, gives_up=give_up):
        sentence = "The store is not told." if give_up else "The store knows of the activation."
    session.done({"volume": volume, "changed": changed}, sentence)
