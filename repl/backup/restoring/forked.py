"""Open a backup for a process that will fork."""

from __future__ import annotations

import multiprocessing
import signal
from collections.abc import Sequence

from repl.backup.history import choosing, renames
from repl.backup.restoring import instants
from repl.backup.store.backend import Backend
from repl.backup.store.manifest import Manifest
from repl.backup.store.store import Store, read_config
from repl.messages.errors import ReplError, from_json
from repl.messages.fates import Fate


def open_in_child(
    backend: Backend, key: bytes | None, backup_id: str, fates: Sequence[Fate] = ()
) -> tuple[Store, Manifest, list[str]]:
    """Open a backup without a request from this process, whose fork could then make none.

    Also return the warnings about its set.
    """
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)

    def fetch() -> None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        try:
            config = read_config(backend, key)
            store = Store(backend, config, key)
            store.known_fates = fates
            renames.assume(store, fates)
            backup = choosing.named(store, backup_id)
            sender.send((config, backup, instants.warnings_for_one(store, backup, backup_id)))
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
    return Store(backend, answer[0], key), answer[1], answer[2]
