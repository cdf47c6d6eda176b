"""The argument STORE of `replctl backup`: finding a store, opening it, and showing progress.

`repl.backup` is imported on use, so that help and completion do not load its libraries.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from repl.api.client import Client
from repl.api.commands import StoreList
from repl.cli import parameters
from repl.cli.progress_line import ProgressLine
from repl.config.constants import CONFIG_DEFAULT, NAME_PATTERN
from repl.messages.errors import NoSuchThing, ReplError
from repl.messages.units import format_size

if TYPE_CHECKING:
    from repl.backup.backend import Backend
    from repl.backup.store import Progress, Store

Function = TypeVar("Function", bound=Callable[..., Any])


def options(command: Function) -> Function:
    """Add the argument STORE, and the options that open it. `resolve` takes all three."""
    command = click.option(
        "--credentials-file",
        metavar="FILE",
        type=parameters.PATH,
        help="For S3: lines that set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, and if needed "
        "AWS_ENDPOINT_URL, AWS_REGION, AWS_SESSION_TOKEN and AWS_CA_BUNDLE. "
        "The default is the environment.",
    )(command)
    command = click.option(
        "--key-file", metavar="KEY", type=parameters.PATH, help="The file with the store's key."
    )(command)
    return click.argument("location", metavar="STORE")(command)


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

    def backend(self) -> Backend:
        from repl.backup.store import backend_at

        backend = backend_at(self.location, self.credentials_file)
        files = {"--key-file": self.key_file, "--credentials-file": self.credentials_file}
        given = (f"{option}={path}" for option, path in files.items() if path)
        backend.words = self.name or shlex.join([backend.location, *given])
        return backend

    def key(self) -> bytes | None:
        from repl.backup.keys import read_key

        return read_key(self.key_file) if self.key_file else None

    def open(self) -> Store:
        from repl.backup.store import Store

        return Store.open(self.backend(), self.key())


def resolve(
    client: Client,
    location: str,
    key_file: Path | None,
    credentials_file: Path | None,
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
        location = parameters.absolute(location)
    files = (key_file or named.get("key_file"), credentials_file or named.get("credentials_file"))
    key, credentials = (Path(parameters.absolute(str(each))) if each else None for each in files)
    return StoreAccess(location, key, credentials, name)


def _configured(client: Client) -> dict[str, dict[str, Any]]:
    """Return the daemon's stores, or without a daemon those of the default configuration."""
    with contextlib.suppress(ReplError):
        return {each["name"]: each for each in client.run(StoreList())["stores"]}
    from dataclasses import asdict

    from repl.config.settings import load_config

    with contextlib.suppress(ReplError):
        return {name: asdict(each) for name, each in load_config(CONFIG_DEFAULT).stores.items()}
    return {}


@contextlib.contextmanager
def running(name: str, amount: Callable[[int], str] = format_size) -> Iterator[Progress]:
    """Show progress. Meanwhile SIGTERM and SIGHUP act like Ctrl-C, so the command cleans up."""
    with contextlib.ExitStack() as stack:
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) == signal.SIG_DFL:
                before = signal.signal(number, signal.default_int_handler)
                stack.callback(signal.signal, number, before)
        line = stack.enter_context(ProgressLine(plain=True))
        yield lambda done, total: line.show(
            name, f"{amount(done)} of {amount(total)}", 100 * done / total
        )
