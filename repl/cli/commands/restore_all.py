"""`replctl backup restore --all`: its progress, its question and its summary."""

from __future__ import annotations

import shlex
import sys
from functools import partial

from repl.backup.manifest import Manifest
from repl.backup.restore_all import ClusterRestore, VolumeRestore, volumes_to_restore
from repl.backup.store import Damaged, Store
from repl.cli.output import Session, format_time, report, write
from repl.cli.salvage import SALVAGED_EXIT_STATUS, show_lost
from repl.cli.terminal import Terminal
from repl.messages.errors import DaemonUnreachable, ReplError
from repl.messages.units import format_size


def restore_all(session: Session, store: Store, ids: tuple[str, ...], enable: bool | None) -> int:
    """Return the exit status. A volume that fails does not stop the others."""

    def announce(backup: Manifest) -> None:
        taken = format_time(backup.made_at_s)
        session.say(f"{format_size(backup.size_bytes)}, as of {taken}, from backup {backup.id}")

    run = ClusterRestore(session.client, store, Terminal(session), announce)
    volumes, nameless = volumes_to_restore(store, ids)
    for number, volume in enumerate(volumes, 1):
        session.say(f"{volume.name} ({number} of {len(volumes)})")
        try:
            run.bring_back(volume)
        except DaemonUnreachable:
            raise
        except ReplError as error:
            volume.error = error
            if not session.as_json:
                report(error, as_json=False)
        finally:
            show_lost(session, volume.name, volume.lost)
    run.offer(volumes, partial(_agrees, session, enable))
    return _conclude(session, volumes, nameless)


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


def _conclude(session: Session, volumes: list[VolumeRestore], nameless: list[Damaged]) -> int:
    warnings = [f"{each.why}, so a volume may be lacking" for each in nameless]
    failed = [each for each in volumes if each.error]
    salvaged = [each.name for each in volumes if each.is_salvaged]
    for each in volumes:
        for note in each.notes:
            session.say(f"{each.name}: {note}")
        if each.off:
            command = shlex.join(["replctl", "set", each.name, *each.off])
            session.say(f"{each.name} lacks settings. To add them:  {command}")
    if any(each.has_pvc for each in volumes):
        session.say("To bind the claims again:  replctl persistent-volumes | kubectl create -f -")
    sentence = f"Volumes with their data: {len(volumes) - len(failed)} of {len(volumes)}."
    if salvaged:
        sentence += f" Only salvaged: {', '.join(salvaged)}."
    if failed:
        sentence += f" Repeat the command for: {', '.join(each.name for each in failed)}."
    session.done({"volumes": [each.to_json() for each in volumes], "warnings": warnings}, sentence)
    errors = [*(each.error for each in volumes if each.error), *nameless]
    return errors[0].exit_status if errors else SALVAGED_EXIT_STATUS if salvaged else 0
