"""The argument STORE of `replctl backup`, and its options.

`repl.backup` is imported on use, so that help and completion do not load its libraries.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from repl.cli import parameters
from repl.cli.output import Session

if TYPE_CHECKING:
    from repl.backup.access import StoreAccess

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


def resolve(
    session: Session,
    location: str,
    key_file: Path | None,
    credentials_file: Path | None,
    *,
    is_new: bool = False,
) -> StoreAccess:
    """Return what opens the store that the arguments name. Raises ReplError."""
    from repl.backup import access

    return access.resolve(session.client, location, key_file, credentials_file, is_new=is_new)
