"""`replctl backup restore`: into a file, onto a volume, or all volumes onto a blank cluster."""

from __future__ import annotations

import contextlib
import shlex
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from repl.api.cluster_commands import ClusterList, ClusterRestoreBegin
from repl.api.commands import RestoreBegin, SnapshotList
from repl.api.orders import request
from repl.api.standby import is_leftover
from repl.cli import lost, parameters, previews, stores
from repl.cli.commands import standby
from repl.cli.commands.grow import size_hint
from repl.cli.output import Session, pass_session
from repl.cli.salvage import SALVAGED_EXIT_STATUS, show_lost
from repl.cli.targets import same_history, same_volume
from repl.cli.terminal import Terminal
from repl.cluster.catalogue.requests.preview import Overwritten, Preview
from repl.messages.errors import ReplError, UsageError

if TYPE_CHECKING:
    from repl.backup.store.manifest import Manifest
    from repl.backup.store.store import Store
    from repl.cluster.catalogue.requests.consequences import Overwrite

#: It has the daemon refuse as it would refuse a restore onto a volume.
_CHECK: Final = RestoreBegin(dry_run=True)


@click.command()
@stores.options
@click.argument("words", metavar="ID [FILE]", nargs=-1)
@click.option(
    "--volume", metavar="VOL", type=parameters.VOLUME, help="In place of FILE: write onto VOL."
)
@standby.CONFIRM
@click.option(
    "--if-lost", is_flag=True, help="With --volume: only if all replicas of VOL have lost its data."
)
@click.option(
    "--all", "is_all", is_flag=True, help="Recreate every volume that has backups in STORE."
)
@click.option(
    "--enable/--no-enable",
    default=None,
    help="With --all: whether the volumes get their services, programs and backup schedules.",
)
@click.option(
    "--salvage", is_flag=True, help="Write zeroes in place of damaged data, and list those ranges."
)
@previews.DRY_RUN
@pass_session
def restore(
    session: Session,
    /,
    words: tuple[str, ...],
    volume: str | None,
    confirm: str | None,
    if_lost: bool,
    is_all: bool,
    enable: bool | None,
    salvage: bool,
    dry_run: bool,
    **where: Any,
) -> int:
    """Write the backup ID to the new FILE, as a sparse raw image. It needs no daemon or root.

    With --volume, run it on the primary, with the volume's services and clients stopped. It asks
    first, keeps the present data as a snapshot, and writes only what differs. If it is interrupted,
    the volume gets its present data back.

    With --volume and --if-lost, run it on the node that `replctl list` names. It first asks all
    nodes, and changes nothing if another copy of the data may be left. It then gives VOL new
    replicas. No client or service can use them until the backup is written. A standby becomes a
    standby again. Repeat the command after an interruption.

    With --all, run it on a node of a cluster. It creates each volume from its latest backup, with
    its settings, and asks before it enables any service or program. To restore a volume from
    another backup, give that backup's ID. A deleted volume comes back only if you give its name or
    such an ID. A volume that already has data is not changed, so you can repeat the command after
    an interruption. A volume that mounts others gets them from its own set, and so does a backup
    whose ID you give.

    With --salvage, the exit status is 10 if any data could not be restored.
    """
    from repl.backup.history import choosing
    from repl.backup.restoring import instants, lost_volume
    from repl.backup.restoring.passed_names import require_right_volume, require_right_volumes
    from repl.backup.restoring.restore import Salvaging, lost_ranges
    from repl.backup.store.store import Damaged
    from repl.cli.commands.restore_all import preview_all, restore_all

    if is_all and (volume or confirm):
        raise _usage("--all takes neither --volume nor --confirm")
    if if_lost and not volume:
        raise _usage("--if-lost needs --volume VOL")
    if not is_all and (len(words) != (1 if volume else 2) or enable is not None):
        raise _usage(
            "it needs ID and FILE, or ID and --volume VOL, or --all. Only --all takes --enable"
        )
    context = click.get_current_context()
    file = None if is_all or volume else parameters.PATH.convert(words[1], None, context)
    if volume:
        _keep_to(session, volume, is_lost=if_lost)
    store = stores.resolve(session, **where).open()
    store = Salvaging(store) if salvage else store
    if is_all:
        require_right_volumes(session.client, store, words)
        if dry_run:
            return preview_all(session, store, words)
        return restore_all(session, store, words, enable)
    if if_lost:
        manifest = lost_volume.choose_in_cluster(session.client, store, words[0], str(volume))
    else:
        manifest = choosing.named(store, words[0], volume)
    require_right_volume(session.client, store, words[0], manifest)
    # They come before the question, so that the operator can still decline.
    warnings = instants.warnings_for_one(store, manifest, words[0])
    for each in warnings:
        Terminal(session).warn(each)
    of_set: dict[str, Any] = {}
    if warnings:
        of_set = {"others": list(map(asdict, manifest.others)), "set_warnings": warnings}
    if dry_run:
        if if_lost:
            reply = _preview_onto_lost(session, store, manifest, str(volume))
        elif file is None:
            reply = _preview_onto(session, manifest, str(volume))
        else:
            reply = _preview_into(manifest, file)
        previews.show(session, reply | of_set | {"id": manifest.id})
        return 0
    try:
        if if_lost:
            reply, sentences = _onto_lost(session, store, where, manifest, str(volume))
        elif file is None:
            reply, sentences = _onto(session, store, manifest, str(volume), confirm)
        else:
            reply, sentences = _into(session, store, manifest, file)
    except Damaged as damage:
        damage.advice += "to restore the rest of this backup, repeat the command with --salvage"
        raise
    ranges = lost_ranges(store, manifest)
    session.done(reply | of_set | ({"lost": ranges} if salvage else {}), sentences[0])
    for sentence in sentences[1:]:
        session.say(sentence)
    show_lost(session, manifest.volume, ranges)
    return SALVAGED_EXIT_STATUS if ranges else 0


def _keep_to(session: Session, volume: str, *, is_lost: bool) -> None:
    """Have the client learn which volume has the name, before a slow store is read."""
    if not is_lost:
        session.client.keep_to(volume)
        return
    with contextlib.suppress(ReplError):  # a later request fails with better advice
        session.client.run(ClusterList())


def _usage(why: str) -> ReplError:
    return UsageError("Nothing is restored.", why, "replctl backup restore --help")


def _preview_into(manifest: Manifest, file: Path) -> dict[str, Any]:
    from repl.backup.restoring.restore import require_writable

    require_writable(manifest, file)
    note = f"Backup {manifest.id} of {manifest.volume} would be written to the new file {file}."
    return Preview(notes=(note,)).as_result()


def _preview_onto_lost(
    session: Session, store: Store, manifest: Manifest, volume: str
) -> dict[str, Any]:
    question = ClusterRestoreBegin(
        name=volume,
        store=store.backend.words,
        backup=manifest.id,
        size_bytes=manifest.size_bytes,
        dry_run=True,
    )
    return request(session.client, question)


def _preview_onto(session: Session, manifest: Manifest, volume: str) -> dict[str, Any]:
    from repl.backup.restoring.onto_volume import require_room
    from repl.cli import overwrites

    require_room(session.client, volume, manifest)
    lost.warn_of_undo(session.client, volume)
    return overwrites.dry_run(session.client, _overwrite(session, manifest, volume), _CHECK)


def _overwrite(session: Session, manifest: Manifest, volume: str) -> Overwrite:
    from repl.cluster.catalogue.requests.consequences import Overwrite

    source = f"the backup {manifest.id} of {manifest.volume}"
    listed = session.client.run(SnapshotList(), volume)["snapshots"]
    leftovers = list(filter(is_leftover, listed))
    return Overwrite(Overwritten(volume, source, manifest.made_at_s), leftovers)


def _into(
    session: Session, store: Store, manifest: Manifest, file: Path
) -> tuple[dict[str, Any], list[str]]:
    from repl.backup.restoring.restore import restore

    with Terminal(session).running(manifest.volume) as progress:
        written_bytes = restore(store, manifest, file, progress)
    sizes = {"size_bytes": manifest.size_bytes, "written_bytes": written_bytes}
    sentence = f"Backup {manifest.id} of {manifest.volume} is restored to {file}."
    return {"id": manifest.id, "file": str(file), **sizes}, [sentence]


def _onto_lost(
    session: Session, store: Store, where: dict[str, Any], manifest: Manifest, volume: str
) -> tuple[dict[str, Any], list[str]]:
    from repl.backup.restoring import following, lost_volume
    from repl.backup.restoring.onto_volume import reply_of

    client = session.client
    is_standby = following.listed_standby(client, volume) is not None
    done, off = lost_volume.restore(client, store, where, manifest, volume, Terminal(session))
    state = f"a standby of {manifest.volume}" if is_standby else "served"
    sentences = [
        f"{volume} holds {standby.amounts(manifest, done.written_bytes)}.",
        f"It is {state} again. To see whether its second replica is in sync:  "
        f"replctl list {volume}",
    ]
    if group := client.volume(volume).get("group"):
        sentences.append(
            "Its service uses other volumes too, and stays stopped. When all of them are at the "
            f"same instant:  replctl services start {group['leader']}"
        )
    if off:
        command = shlex.join(["replctl", "set", volume, *off])
        sentences.append(f"Its services stay off. When you have checked the data:  {command}")
    return reply_of(volume, manifest, done) | {"undo": "", "off": off}, sentences


def _onto(
    session: Session, store: Store, manifest: Manifest, volume: str, confirm: str | None
) -> tuple[dict[str, Any], list[str]]:
    from repl.backup.restoring.apply import Target
    from repl.backup.restoring.onto_volume import apply_onto, reply_of, require_room
    from repl.cli import overwrites

    def describe_stake() -> str:
        overwrite = _overwrite(session, manifest, volume)
        return overwrites.describe_stake(session.client, overwrite, _CHECK)

    require_room(session.client, volume, manifest)
    has_lost = lost.warn_of_undo(session.client, volume)
    command = f"repeat the command with  --confirm {volume}"
    with (
        same_volume(session.client, volume, confirm),
        same_history(session.client, volume, confirm),
    ):
        previews.confirm(volume, confirm, command, describe_stake)
    overwrites.warn_of_group(session, volume)
    done = apply_onto(store, manifest, Target.of(session.client, volume), Terminal(session))
    sentences = [f"{volume} holds {standby.amounts(manifest, done.written_bytes)}."]
    sentences += filter(None, [size_hint(session, volume, manifest.size_bytes)])
    sentences.append(lost.way_back(volume, done.undo, has_lost))
    return reply_of(volume, manifest, done), sentences
