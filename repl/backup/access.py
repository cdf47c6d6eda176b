"""Find a store by its name or address, and make or open it."""

from __future__ import annotations

import contextlib
import os
import shlex
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from repl.api.client import Client
from repl.api.cluster_commands import FateList
from repl.api.commands import StoreList
from repl.api.paths import absolute
from repl.backup.history import renames
from repl.backup.store.backend import Backend
from repl.backup.store.keys import make_key, read_key
from repl.backup.store.store import Store, backend_at, require_empty
from repl.config.constants import CONFIG_DEFAULT, NAME_PATTERN
from repl.messages.errors import NoSuchThing, ReplError, UsageError
from repl.messages.fates import Fate
from repl.system.typed_json import JsonReader


@dataclass(frozen=True, slots=True)
class StoreAccess:
    """What opens a store. Paths are absolute.

    Until `backend` has accepted `location`, it may have a password in it.
    """

    location: str
    key_file: Path | None
    credentials_file: Path | None
    #: The store's name in the configuration, or "".
    name: str = ""
    #: Returns what this node's catalogue knows of deleted and renamed volumes.
    fates: Callable[[], list[Fate]] = field(default=list, compare=False)

    def backend(self) -> Backend:
        backend = backend_at(self.location, self.credentials_file)
        files = {"--key-file": self.key_file, "--credentials-file": self.credentials_file}
        given = (f"{option}={path}" for option, path in files.items() if path)
        backend.words = self.name or shlex.join([backend.location, *given])
        return backend

    def key(self) -> bytes | None:
        return read_key(self.key_file) if self.key_file else None

    def open(self, volume: str = "") -> Store:
        """Open the store, with the renames that it has not been told of yet.

        volume: the only volume whose backups the caller needs, if it is one.
        """
        store = Store.open(self.backend(), self.key())
        store.known_fates = self.fates()
        renames.assume(store, store.known_fates, volume)
        return store

    def init(self, chunk_bytes: int) -> tuple[str, bool]:
        """Make the store in an empty place. Return its address, and whether its key file is new."""
        backend, key_file = self.backend(), self.key_file
        if key_file and key_file.resolve().is_relative_to(Path(backend.location).resolve()):
            why = "the key would lie in the store that it protects"
            raise UsageError("No store is made.", why, "give --key-file a path outside the store")
        require_empty(backend)
        is_new = key_file is not None and make_key(key_file)
        Store.init(backend, self.key(), chunk_bytes)
        return backend.location, is_new


def resolve(
    client: Client,
    location: str,
    key_file: Path | str | None = None,
    credentials_file: Path | str | None = None,
    *,
    is_new: bool = False,
) -> StoreAccess:
    """Return what STORE and its options stand for. The options override a named store's files.

    A word without a slash is a store of the configuration, or else a directory. Unless `is_new`,
    a word that is neither raises NoSuchThing.
    """
    name, named = "", dict[str, Any]()
    if NAME_PATTERN.fullmatch(location):
        known = _configured(client)
        if location in known:
            name, named = location, known[location]
            location = named["url"]
        elif not is_new and not os.path.lexists(location):
            raise NoSuchThing(
                f"There is no store {location}.",
                f"it is no directory here. The configured stores are: {', '.join(known) or 'none'}",
                f"give its path, or add [stores.{location}] and then:  replctl config reload",
                code="NO_SUCH_STORE",
            )
    if location and "://" not in location:
        location = absolute(location)
    files = (key_file or named.get("key_file"), credentials_file or named.get("credentials_file"))
    key, credentials = (Path(absolute(str(each))) if each else None for each in files)
    return StoreAccess(location, key, credentials, name, partial(fates_if_known, client))


def known_fates(client: Client) -> list[Fate]:
    """Return the volumes that the catalogue has deleted, undeleted or renamed. Raises ReplError."""
    return JsonReader().read(list[Fate], client.run(FateList())["volumes"], "volumes")


def fates_if_known(client: Client) -> list[Fate]:
    """Like `known_fates`, but return none if the daemon cannot tell."""
    with contextlib.suppress(ReplError):  # a store needs no daemon, and release 0.4 has no fates
        return known_fates(client)
    return []


def _configured(client: Client) -> dict[str, dict[str, Any]]:
    """Return the daemon's stores, or without a daemon those of the default configuration."""
    with contextlib.suppress(ReplError):
        return {each["name"]: each for each in client.run(StoreList())["stores"]}
    from repl.config.settings import load_config

    with contextlib.suppress(ReplError):
        return {name: asdict(each) for name, each in load_config(CONFIG_DEFAULT).stores.items()}
    return {}
