"""`replctl backup restore --all`: its progress, its question and its summary."""

from __future__ import annotations

import sys
from functools import partial
from typing import Any

from repl.backup.restoring import instants
from repl.backup.restoring.restore_all import ClusterRestore, command_for, volumes_to_restore
from repl.backup.restoring.volume_restore import VolumeRestore
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Damaged, Store
from repl.backup.upkeep.upkeep import config_warnings
from repl.cli import previews
from repl.cli.output import Session, format_time, report, write
from repl.cli.salvage import SALVAGED_EXIT_STATUS, show_lost
from repl.cli.terminal import Terminal
from repl.cluster.catalogue.requests.preview import Preview
from repl.messages.errors import DaemonUnreachable, Refused, ReplError
from repl.messages.steps import Advice
from repl.messages.units import format_size


def restore_all(session: Session, store: Store, ids: tuple[str, ...], enable: bool | None) -> int:
    """Return the exit status. A volume that fails does not stop the others."""

    def announce(backup: Manifest) -> None:
        taken = format_time(backup.made_at_s)
        session.say(f"{format_size(backup.size_bytes)}, as of {taken}, from backup {backup.id}")

    run = ClusterRestore(session.client, store, Terminal(session), announce)
    volumes = volumes_to_restore(store, run.inventory, ids)
    for number, volume in enumerate(volumes, 1):
        session.say(f"{volume.name} ({number} of {len(volumes)})")
        try:
            run.bring_back(volume, volumes)
        except DaemonUnreachable:
            raise
        except ReplError as error:
            volume.error = error
            if not session.as_json:
                report(error, as_json=False)
        finally:
            show_lost(session, volume.name, volume.lost)
    run.settings.offer(volumes, partial(_agrees, session, enable))
    run.settings.add_third_replicas()
    deleted = _tell_deleted(session, store, volumes, run.inventory.census.deleted)
    warnings = [f"{each.why}, so a volume may be lacking" for each in run.inventory.nameless]
    warnings += config_warnings(store) + instants.warnings_for_all(store, volumes)
    _conclude(session, volumes, {"deleted": deleted, "warnings": warnings})
    return _exit_status(volumes, run.inventory.nameless)


def preview_all(session: Session, store: Store, ids: tuple[str, ...]) -> int:
    """Show which backups `restore_all` would write, and return the exit status.

    It writes only onto blank volumes, so it would remove nothing.
    """
    run = ClusterRestore(session.client, store, Terminal(session), lambda _backup: None)
    volumes = volumes_to_restore(store, run.inventory, ids)
    notes = []
    for volume in volumes:
        try:
            is_written = run.rehearse(volume, volumes)
        except DaemonUnreachable:
            raise
        except ReplError as error:
            volume.error = error
            notes.append(f"{volume.name} would not be restored.")
            if not session.as_json:
                report(error, as_json=False)
            continue
        if is_written and volume.backup is not None:
            taken = format_time(volume.backup.made_at_s)
            notes.append(f"{volume.name} would get backup {volume.backup.id}, taken {taken}.")
        elif volume.notes:
            notes += [f"{volume.name}: {each}" for each in volume.notes]
        else:
            notes.append(f"{volume.name} would keep its data.")
    notes += [f"Warning: {each}." for each in instants.warnings_for_all(store, volumes)]
    reply = Preview(notes=tuple(notes)).as_result()
    reply["volumes"] = [each.to_json() for each in volumes]
    reply["deleted"] = _tell_deleted(session, store, volumes, run.inventory.census.deleted)
    previews.show(session, reply)
    return _exit_status(volumes, run.inventory.nameless)


def _tell_deleted(
    session: Session, store: Store, volumes: list[VolumeRestore], deleted: list[Manifest]
) -> list[dict[str, Any]]:
    """List the deleted volumes that this run has left out, and return their JSON."""
    restored = {each.backup.volume_id for each in volumes if each.backup}
    names = {each.name for each in volumes}
    found = []
    for backup in (each for each in deleted if each.volume_id not in restored):
        step = f"to restore it:  {command_for(store, backup)}"
        if backup.volume in names:
            command = f"replctl backup restore {store.backend.words} {backup.id} {backup.id}.img"
            step = f"another volume has its name, so restore it into a file:  {command}"
        taken = format_time(backup.made_at_s)
        session.say(f"{backup.volume} was deleted, and is left out. Its last backup is of {taken}.")
        session.say(f"Next  {step}")
        found.append(backup.summary() | {**Advice(step).to_json()})
    return found


def _agrees(session: Session, enable: bool | None, settings: list[str]) -> bool:
    """Show what would run, and return the operator's answer: the option, or else a typed one."""
    text = "\n  ".join(["The backups name these services, programs and schedules:", *settings])
    if enable is None and sys.stdin.isatty() and sys.stderr.isatty():
        write(sys.stderr, f"{text}\nThe old site must be down: they may take its addresses.")
        sys.stderr.write("Enable them? Type yes or no: ")
        sys.stderr.flush()
        enable = sys.stdin.readline().strip().lower() in ("y", "yes")
    else:
        session.say(text)
    if not enable:
        session.say("They stay off. To enable them, repeat the command with --enable.")
    return bool(enable)


def _conclude(session: Session, volumes: list[VolumeRestore], more: dict[str, Any]) -> None:
    for each in volumes:
        for note in each.notes:
            session.say(f"{each.name}: {note}")
        if each.declined:
            command = each.set_command(each.declined)
            session.say(f"{each.name} lacks settings. To add them:  {command}")
        if not session.as_json:
            for problem in each.problems:
                report(problem, as_json=False)
    if any(each.has_pvc for each in volumes):
        session.say("To bind the claims again:  replctl persistent-volumes | kubectl create -f -")
    failed = [each.name for each in volumes if each.error]
    sentence = f"Volumes with their data: {len(volumes) - len(failed)} of {len(volumes)}."
    if salvaged := [each.name for each in volumes if each.is_salvaged]:
        sentence += f" Only salvaged: {', '.join(salvaged)}."
    if incomplete := [each.name for each in volumes if each.is_incomplete]:
        sentence += f" Lacking settings: {', '.join(incomplete)}."
    if failed:
        sentence += f" Not restored: {', '.join(failed)}."
    session.done({"volumes": [each.to_json() for each in volumes], **more}, sentence)


def _exit_status(volumes: list[VolumeRestore], nameless: list[Damaged]) -> int:
    """Return the status of the worst outcome: a volume that lacks data comes before a setting."""
    if errors := [*(each.error for each in volumes if each.error), *nameless]:
        return errors[0].exit_status
    if any(each.is_salvaged for each in volumes):
        return SALVAGED_EXIT_STATUS
    return Refused.exit_status if any(each.is_incomplete for each in volumes) else 0
