"""Refuse a backup that this node knows to be another volume's, although no store does.

A store learns of a rename in the files only with the volume's next backup.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from repl.api import orders
from repl.api.client import Client
from repl.api.cluster_commands import ClusterList
from repl.backup.history import choosing, lines
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store
from repl.backup.taking.snapshot import bookmarks_of, volume_ids
from repl.backup.taking.twin_check import require_no_twins
from repl.messages.errors import Refused, ReplError
from repl.messages.steps import Advice, Step


def require_right_volume(client: Client, store: Store, word: str, backup: Manifest) -> None:
    """Raise Refused if `word` is a `latest` that has led to a namesake's or a clone's backup."""
    if choosing.is_latest(word):
        what = f"The latest backup of {backup.volume} is not known."
        ids = _volume_ids(client)  # it is slow while etcd hangs
        _require_present_names(client, store, ids, [backup], what)
        _require_none_under_former_name(client, store, ids.get(backup.volume, ""), backup, what)
        require_no_twins(client, store, backup)


def require_right_volumes(client: Client, store: Store, words: Iterable[str]) -> None:
    """Look up each `latest` among these words, and check it like `require_right_volume`."""
    for word in filter(choosing.is_latest, words):
        require_right_volume(client, store, word, choosing.named(store, word))


def require_present_names(
    client: Client, store: Store, backups: Iterable[Manifest], what: str
) -> None:
    """Raise Refused if a backup's volume has another name now, and another volume has that one."""
    _require_present_names(client, store, _volume_ids(client), backups, what)


def _require_present_names(
    client: Client, store: Store, ids: dict[str, str], backups: Iterable[Manifest], what: str
) -> None:
    names = {volume_id: name for name, volume_id in ids.items() if volume_id}
    for backup in backups:
        has_passed = ids.get(backup.volume, backup.volume_id) != backup.volume_id
        if has_passed and (present_name := names.get(backup.volume_id)):
            why = f"backup {backup.id} is of the volume that is now called {present_name}"
            raise _refusal(client, store, what, why, present_name)


def _require_none_under_former_name(
    client: Client, store: Store, volume_id: str, latest: Manifest, what: str
) -> None:
    """Raise Refused if the volume that has a backup's name made its own last one under another."""
    name = latest.volume
    if not volume_id:
        return
    heads = lines.indexed_heads(store, store.index())
    own = next((each for each in heads if each.volume_id == volume_id), None)
    if own is None or own.volume == name:
        return
    if latest.volume_id == volume_id and not _has_passed(client, name, own):
        return  # a clone of the nodes has the same id, and may have been renamed
    why = f"the last backup of the present {name} is {own.id}, listed under {own.volume}"
    raise _refusal(client, store, what, why, name)


def _volume_ids(client: Client) -> dict[str, str]:
    """Return the id of each volume by its name, also of those that only other nodes have."""
    with contextlib.suppress(ReplError):  # a restore needs no daemon
        own = volume_ids(client)
        known = {name: volume_id for name, volume_id in own.items() if volume_id}
        # The catalogue still has the id of a volume whose replicas are blank.
        return own | _ids_in_catalogue(client) | known
    return {}


def _ids_in_catalogue(client: Client) -> dict[str, str]:
    with contextlib.suppress(ReplError):  # the node may have no catalogue
        listed = orders.request(client, ClusterList())["volumes"]
        # A daemon of release 0.5 tells no ids.
        return {each["name"]: (each.get("volume_ids") or [""])[-1] for each in listed}
    return {}


def _has_passed(client: Client, volume: str, backup: Manifest) -> bool:
    with contextlib.suppress(ReplError):
        return backup.snapshot_id in bookmarks_of(client, volume).values()
    return False


def _refusal(client: Client, store: Store, what: str, why: str, renamed: str) -> Refused:
    words = store.backend.words
    advice = Advice(Step("name a backup by its id", f"replctl backup list {words}"))
    # Once it is imported, a volume no longer looks for its backups under other names.
    if not client.volume(renamed).get("in_catalogue"):
        advice += Step(
            f"or, if {renamed} has good data, give its backups its new name",
            f"replctl backup create {renamed} {words}",
        )
    return Refused(what, why, advice, code="LINES_COMPETE")
