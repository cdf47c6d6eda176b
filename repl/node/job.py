"""The daemon's child for one job: `python -m repl.node.job CONTROL KIND FIELDS [DAEMON_PID]`.

`repl/api/jobs.py` declares the jobs. The child prints one JSON object: the result, or `error`. With
DAEMON_PID, it runs at low priority and dies with that daemon.

A job imports only what it needs, because a failover waits for its mount.
"""

from __future__ import annotations

import dataclasses
import gc
import json
import os
import signal
import sys
from functools import partial
from typing import Any

from repl.api import jobs
from repl.api.client import BoundClient, Client
from repl.messages.errors import ReplError
from repl.system.lifetime import enter_background


def perform(client: Client, job: jobs.Job) -> dict[str, Any]:
    """Do a job, and return its result. Raises ReplError."""
    match job:
        case jobs.AttachVolume():
            from repl.attach.operations import attach

            found = attach(client, job.volume, take_over=job.takes_hold, hold=job.takes_hold)
            return {"device": found.device}
        case jobs.DetachVolume():
            from repl.attach.operations import detach

            return detach(client, job.volume, force=job.force, release=job.release)
        case jobs.CompleteRelease():
            from repl.attach.completion import complete_release
            from repl.attach.operations import attachments

            complete_release(client, attachments(client), job.volume, job.node)
            return {"volume": job.volume}
        case jobs.MountVolume():
            from repl.attach.mount.request import MountRequest
            from repl.attach.operations import mount

            request = MountRequest(
                job.volume,
                os.path.abspath(job.directory),
                mkfs=job.mkfs,
                options=job.options,
                if_needed=True,
                allow_nonempty=True,
                address=job.address,
            )
            tell = partial(print, file=sys.stderr)
            return dataclasses.asdict(mount(client, request, tell, is_attached=job.is_attached))
        case jobs.UnmountVolume():
            from repl.attach.operations import umount

            return umount(client, os.path.abspath(job.directory))
        case jobs.RemoveTable():
            from repl.api.config_edits import remove_table

            return {"files": remove_table(client, job.volume)}
        case jobs.CopySnapshot():
            from repl.backup.restoring.apply import Target
            from repl.backup.restoring.clone import clone

            clone(Target.of(client, job.volume), job.source, job.snapshot_id)
            return {"source": job.source}
        case jobs.MakeBackup():
            from repl.backup.taking.run import back_up_for_daemon

            return back_up_for_daemon(client, job)
        case jobs.ListBackups():
            from repl.backup.access import resolve
            from repl.backup.upkeep.upkeep import newest_backups

            store = resolve(client, job.url, job.key_file, job.credentials_file).open(job.volume)
            return newest_backups(store, job.volume)
        case jobs.ForecastExpiry():
            from repl.backup.taking.run import forecast_expiry

            return {"expiring": forecast_expiry(client, job)}
        case jobs.UpdateStandby():
            from repl.backup.observer import Observer
            from repl.backup.restoring.following import update

            return update(client, job.volume, Observer())
        case jobs.MarkDeletions():
            from repl.backup.access import resolve
            from repl.backup.taking.run import mark_fates

            mark_fates(client, resolve(client, job.url, job.key_file, job.credentials_file).open())
            return {}
        case jobs.MarkActivation():
            from repl.backup.restoring.following import mark

            return {"changed": mark(client, job.volume)}
    raise AssertionError(f"{job} has no case")


def main(control: str, kind: str, fields: str, daemon_pid: str = "") -> int:
    """Do the job of a command line, print its outcome, and return the exit status."""
    if daemon_pid:
        enter_background(int(daemon_pid))
    try:
        result, exit_status = perform(BoundClient(control), jobs.Job.parse(kind, fields)), 0
    except ReplError as error:
        result, exit_status = {"error": error.to_json()}, error.exit_status
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    # Where stderr goes into the same file, the daemon finds the object by its line "{".
    print(json.dumps(result, indent=2))
    gc.freeze()  # so that the interpreter's exit does not search every object for cycles
    return exit_status


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
