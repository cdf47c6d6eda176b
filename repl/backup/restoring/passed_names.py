"""Refuse a `latest` that this node knows to be another volume's backup, although no store does."""

from __future__ import annotations

import contextlib

from repl.api.client import Client
from repl.backup.history import choosing
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store
from repl.backup.taking.twin_check import require_no_twins
from repl.messages.errors import Refused, ReplError
from repl.messages.steps import Advice, Step


def require_right_volume(client: Client, store: Store, word: str, backup: Manifest) -> None:
    """Raise Refused if `word` is a `latest` that has led to a namesake's or a clone's backup."""
    if choosing.is_latest(word):
        _require_present_name(client, store, backup)
        require_no_twins(client, store, backup)


def _require_present_name(client: Client, store: Store, latest: Manifest) -> None:
    """Raise Refused if the backup's volume was renamed in the files, and another has its name.

    The store learns of such a rename only with the volume's next backup.
    """
    ids: dict[str, str] = {}
    with contextlib.suppress(ReplError):  # a restore needs no daemon
        volumes = (each for each in client.status()["volumes"] if not each.get("in_catalogue"))
        ids = {each["name"]: each.get("volume_id") or "" for each in volumes}
    name = latest.volume
    if not latest.volume_id or ids.get(name, latest.volume_id) == latest.volume_id:
        return
    for present_name in (each for each in ids if ids[each] == latest.volume_id):
        words = store.backend.words
        raise Refused(
            f"The latest backup of {name} is not known.",
            f"backup {latest.id} is of the volume that is now called {present_name}",
            Advice(
                Step("name a backup by its id", f"replctl backup list {words}"),
                Step(
                    "or give that volume's backups its new name",
                    f"replctl backup create {present_name} {words}",
                ),
            ),
            code="LINES_COMPETE",
        )
