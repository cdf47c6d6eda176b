"""`replctl report`: one archive for a bug report."""

from __future__ import annotations

import os
import re
import socket
import time
from pathlib import Path

import click

from repl.cli import parameters
from repl.cli.output import Session, pass_session
from repl.cli.report.archive import WITHHELD, make_report
from repl.config.constants import CONFIG_DEFAULT
from repl.messages.errors import PermissionRefused, ReplError


@click.command()
@click.argument("file", metavar="[FILE]", type=parameters.PATH, required=False)
@click.option(
    "--config",
    metavar="FILE",
    type=parameters.PATH,
    help=f"The daemon's configuration. The default is the one in use, or else {CONFIG_DEFAULT}.",
)
@click.option(
    "--log",
    metavar="FILE",
    type=parameters.PATH,
    help="The daemon's log, if it is not in the journal.",
)
@click.option(
    "--timeout",
    "timeout_s",
    metavar="SECONDS",
    type=click.IntRange(1, 3600),
    default=20,
    show_default=True,
    help="How long to wait for a daemon or a disk that does not answer.",
)
@pass_session
def report(
    session: Session, file: Path | None, config: Path | None, log: Path | None, timeout_s: int
) -> None:
    """Write an archive for a bug report.

    It holds versions, the configuration, the status, events, metadata as text, and the log. It
    holds no keys, tokens, passwords or volume data. It does show names, addresses and paths.

    The command changes nothing, and works while the daemon is down or hangs. It lists the parts
    that it could not get. FILE must not exist. The default is repl-report-HOST-TIME.tar.gz.
    """
    host = re.sub(r"[^\w.-]", "_", socket.gethostname())
    name = f"repl-report-{host}-{time.strftime('%Y%m%d-%H%M%S')}"
    path = file or Path(f"{name}.tar.gz")
    made = make_report(config, session.client, log, timeout_s)
    _create(path, made.packed(name))
    session.object(
        {
            "file": str(path),
            "included": list(made.files),
            "missing": made.missing,
            "withheld": WITHHELD,
        }
    )
    for part, why in made.missing.items():
        session.say(f"Missing {part}: {why}")
    session.say("Keys, tokens, passwords, arguments of commands and volume data are left out.")
    session.say("Look through the archive before you send it. Make one on the other node too.")
    session.data(str(path))


def _create(path: Path, data: bytes) -> None:
    """Write a new file that only its owner can read. An existing one may be a backing."""
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            with open(descriptor, "wb") as stream:
                stream.write(data)
        except BaseException:
            path.unlink()
            raise
    except OSError as failure:
        lines = (
            f"Cannot write the report to {path}.",
            failure.strerror or str(failure),
            "name a new file in a directory with free space:  replctl report /tmp/report.tar.gz",
        )
        if isinstance(failure, PermissionError):
            raise PermissionRefused(*lines) from failure
        raise ReplError(*lines, code="REPORT_FILE") from failure
