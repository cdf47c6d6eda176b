"""The commands of `replctl backup` that write onto a volume: a restore, and those of a standby."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from repl.api.commands import Activate, SnapshotDelete, SnapshotList
from repl.api.schema import StandbyStatus, VolumeStatus
from repl.api.standby import EVERY_S, snapshot_name
from repl.api.status import read_volume
from repl.attach.client.extents import data_extents
from repl.cli import lost, parameters, stores
from repl.cli.confirm import confirm_by_name
from repl.cli.daemon_volumes import DaemonVolumes
from repl.cli.output import Session, format_time, pass_session
from repl.vocabulary.errors import Refused, ReplError, from_json
from repl.vocabulary.units import format_size, parse_duration

if TYPE_CHECKING:
    from repl.backup.apply import Applied, Target
    from repl.backup.manifest import Manifest
    from repl.backup.store import Store

BUSY_PAUSE_S: Final = 0.5
EVERY_S_MAX: Final = 86400
CONFIRM: Final = click.option("--confirm", metavar="VOL", help="The volume's name, repeated.")
_VOLUME: Final = click.argument("volume", metavar="VOL", type=parameters.VOLUME)
T = TypeVar("T")


def _primary(session: Session, volume: str) -> VolumeStatus:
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


def _target(session: Session, volume: str) -> Target:
    from repl.backup.apply import Target

    return Target(session.client, DaemonVolumes(session.client).address(volume), volume)


def _apply(
    store: Store,
    manifest: Manifest,
    target: Target,
    before: StandbyStatus | None,
    after: StandbyStatus | None,
) -> Applied:
    from repl.backup.apply import apply
    from repl.backup.standby import tidy

    with (
        stores.running(f"{target.volume}: compared") as comparing,
        stores.running(f"{target.volume}: written") as writing,
    ):
        done = apply(store, manifest, target, before, after, comparing, writing)
    tidy(target, after, (done.undo, snapshot_name(manifest.id)))
    return done


def _reply(volume: str, manifest: Manifest, done: Applied) -> dict[str, Any]:
    return {"volume": volume, "id": manifest.id, **dataclasses.asdict(done)}


def _amounts(manifest: Manifest, done: Applied) -> str:
    taken, written = format_time(manifest.made_at_s), format_size(done.written_bytes)
    return f"backup {manifest.id}, taken {taken} on {manifest.node}: {written} written"


def _confirm(volume: str, given: str | None, loss: str) -> None:
    command = f"repeat the command with  --confirm {volume}"
    confirm_by_name(volume, given, command, lambda: f"If you go on, {loss}.", loss)


def restore_onto(
    session: Session, store: Store, manifest: Manifest, volume: str, confirm: str | None
) -> None:
    """Do the work of `replctl backup restore --volume`."""
    size_bytes = _primary(session, volume)["size_bytes"]
    if size_bytes < manifest.size_bytes:
        raise Refused(
            f"Backup {manifest.id} does not fit onto {volume}.",
            f"it has {format_size(manifest.size_bytes)}, and the volume {format_size(size_bytes)}",
            f"replctl volume grow {volume} {manifest.size_bytes}",
            code="RESTORE_TOO_LARGE",
        )
    source = f"{manifest.volume} as of {format_time(manifest.made_at_s)}"
    has_lost = lost.warn_of_undo(session.client, volume)
    _confirm(volume, confirm, f"{source} replaces the data of {volume}, which a snapshot keeps")
    done = _apply(store, manifest, _target(session, volume), None, None)
    session.done(_reply(volume, manifest, done), f"{volume} holds {_amounts(manifest, done)}.")
    session.say(lost.way_back(volume, done.undo, has_lost))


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
@CONFIRM
@pass_session
def follow(
    session: Session, /, source: str, volume: str, every: int, confirm: str | None, **where: Any
) -> None:
    """Make VOL a read-only standby, which applies each new backup of the volume SOURCE.

    Run it on the primary of VOL. It returns once VOL holds the newest backup, and the daemon goes
    on from there. VOL grows with SOURCE. Unless VOL is blank, the command asks first, and a
    snapshot keeps its data. Repeat it to change what a standby follows.
    """
    from repl.backup.standby import make_room, newest

    access = stores.resolve(session.client, **where)
    store, before = access.open(), _primary(session, volume).get("standby")
    manifest, target = newest(store, source), _target(session, volume)
    if before is not None or not _is_blank(session, target):
        _confirm(volume, confirm, f"the backups of {source} replace the data of {volume}")
    # A named store is looked up at each update, so that a change of the configuration applies.
    key_file = access.key_file if where["key_file"] or not access.name else None
    credentials = access.credentials_file if where["credentials_file"] or not access.name else None
    after: StandbyStatus = {
        "store": access.name or store.location,
        "key_file": str(key_file or ""),
        "credentials_file": str(credentials or ""),
        "source": source,
        "every_s": every,
        "backup": manifest.id,
        "made_at_s": manifest.made_at_s,
    }
    make_room(target, manifest)

    def attempt() -> Applied:
        return _apply(store, manifest, target, _primary(session, volume).get("standby"), after)

    done = _patiently(session, volume, attempt)
    reply = _reply(volume, manifest, done) | {"standby": after}
    if before is not None:
        reply["undo"] = None
    elif not done.read_bytes:  # the volume was blank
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
        f"{volume} is a standby of {source}. It holds {_amounts(manifest, done)}.",
    )
    if reply["undo"]:
        session.say(f"Its former data is kept as snapshot {done.undo}.")


def _is_blank(session: Session, target: Target) -> bool:
    size_bytes = session.client.volume(target.volume)["size_bytes"]
    if session.client.run(SnapshotList(), target.volume)["summary"]["rollback"]:
        return False
    return next(data_extents(target.address, target.volume, size_bytes), None) is None


def _patiently(session: Session, volume: str, attempt: Callable[[], T]) -> T:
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
    if not (found := _primary(session, volume).get("standby")):
        why = "it is an ordinary volume"
        step = f"to make it one:  replctl backup follow STORE SOURCE {volume}"
        raise Refused(f"{volume} is not a standby.", why, step, code="NOT_STANDBY")
    return found


def _update(session: Session, volume: str, *, always: bool = False) -> dict[str, Any]:
    """Apply the newest backup. With `always`, also compare a standby that seems to hold it."""
    from repl.backup.standby import is_current, make_room, newest

    before, target = _standby(session, volume), _target(session, volume)
    files = (before["key_file"], before["credentials_file"])
    key_file, credentials_file = (Path(each) if each else None for each in files)
    store = stores.resolve(session.client, before["store"], key_file, credentials_file).open()
    manifest = newest(store, before["source"])
    if manifest.id < before["backup"] or (not always and is_current(target, before, manifest)):
        return {"volume": volume, "id": before["backup"], "read_bytes": 0, "written_bytes": 0}
    make_room(target, manifest)
    after = before | {"backup": manifest.id, "made_at_s": manifest.made_at_s}
    reply = _reply(volume, manifest, _apply(store, manifest, target, before, after))
    return {key: value for key, value in reply.items() if key != "undo"}


@click.command()
@_VOLUME
@pass_session
def update(session: Session, volume: str) -> None:
    """Apply the newest backup to the standby VOL now. The daemon also does that by itself."""
    reply = _patiently(session, volume, lambda: _update(session, volume))
    written = format_size(reply["written_bytes"])
    session.done(reply, f"{volume} holds backup {reply['id']}: {written} written.")


@click.command()
@_VOLUME
@click.option("--as-is", is_flag=True, help="Do not ask the store for a newer backup.")
@pass_session
def activate(session: Session, volume: str, as_is: bool) -> None:
    """Make the standby VOL an ordinary volume, after it has applied the newest backup.

    Run it on the primary of VOL. The source's site must have stopped: nothing here fences it.
    """
    from repl.backup.standby import tidy

    _standby(session, volume)
    try:
        if not as_is:
            _patiently(session, volume, lambda: _update(session, volume, always=True))
    except ReplError as error:
        step = f"or use the backup that it holds:  replctl backup activate {volume} --as-is"
        error.next_step += f"\n{step}"
        raise

    def attempt() -> StandbyStatus:
        held = _standby(session, volume)
        session.client.run(Activate(), volume)
        return held

    held = _patiently(session, volume, attempt)
    tidy(_target(session, volume), None, [snapshot_name(held["backup"])])
    session.done(
        {"volume": volume, "id": held["backup"], "made_at_s": held["made_at_s"]},
        f"{volume} is an ordinary volume. It holds backup {held['backup']}, "
        f"taken {format_time(held['made_at_s'])}.",
    )
