"""`replctl explain [CODE]`: the meaning and the remedy of a code, without a daemon."""

from __future__ import annotations

import difflib
import sys

import click

from repl.api.codes import Use, all_uses
from repl.cli.output import Session, pass_session
from repl.cli.render.page import BOLD, Page
from repl.messages.errors import UsageError


def _complete(_context: click.Context, _argument: click.Parameter, start: str) -> list[str]:
    return [code for code in _by_code() if code.startswith(start.upper())]


@click.command()
@click.argument("code", metavar="[CODE]", required=False, shell_complete=_complete)
@pass_session
def explain(session: Session, code: str | None) -> None:
    """Say what CODE means, and what to do about it.

    CODE is that of an error, an event, a failover blocker or a problem in the status. Without it,
    list all codes. This needs no daemon.
    """
    if code is None:
        _list_all(session)
        return
    uses = _uses_of(code)
    session.object(_to_json(uses))
    page = Page(sys.stdout)
    page.add(uses[0].code, colour=BOLD)
    for use in uses:
        severity = f" Severity: {use.severity}." if use.severity else ""
        page.add(f"{use.kind.capitalize():9}", use.meaning + severity)
    page.add("Remedy   ", uses[0].remedy, BOLD)
    session.data(page.text(), styled=True)


def _by_code() -> dict[str, list[Use]]:
    found: dict[str, list[Use]] = {}
    for use in sorted(all_uses(), key=lambda use: use.code):
        found.setdefault(use.code, []).append(use)
    return found


def _uses_of(typed: str) -> list[Use]:
    """Return the uses of a code as it was typed or pasted. Raises UsageError."""
    code, known = typed.strip(" []`'\":.,").upper().replace("-", "_"), _by_code()
    if code in known:
        return known[code]
    if code in ("OK", "DEGRADED", "CRITICAL") or code.isdecimal():
        raise UsageError(
            f"{typed!r} is a verdict or an exit status, not a code.",
            "a code stands in brackets behind a message, such as [PEER_SLOW]",
            "the cause of a verdict:  replctl status;  the exit statuses:  replctl --help",
        )
    close = [each for each in known if code and code in each][:5]
    close = close or difflib.get_close_matches(code, known)
    raise UsageError(
        f"There is no code {typed!r}.",
        f"similar codes: {', '.join(close)}" if close else "a newer release may have it",
        f"replctl explain {close[0]}" if close else "list all codes:  replctl explain",
    )


def _list_all(session: Session) -> None:
    known = _by_code()
    session.object({"codes": [_to_json(uses) for uses in known.values()]})
    page, cells = Page(sys.stdout), max(map(len, known))
    for code, uses in known.items():
        page.add(f"{code:{cells}}  ", uses[0].meaning)
    session.data(page.text(), styled=True)


def _to_json(uses: list[Use]) -> dict[str, object]:
    return {
        "code": uses[0].code,
        "uses": [
            {"kind": use.kind, "meaning": use.meaning, "severity": use.severity or None}
            for use in uses
        ],
        "remedy": uses[0].remedy,
    }
