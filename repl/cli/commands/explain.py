"""`replctl explain [CODE|KEY]`: what a code or a key means, without a daemon."""

from __future__ import annotations

import difflib
import re
import sys
from typing import Any

import click

from repl.api.codes import Use, all_uses
from repl.cli.output import Session, pass_session
from repl.cli.render.page import BOLD, Page
from repl.config import key_index
from repl.config.diff import Effect
from repl.config.key_index import IndexedKey, without_links
from repl.messages.errors import UsageError
from repl.messages.settings import similar_keys
from repl.messages.steps import Advice, Step

_WHEN = {
    Effect.LIVE: "at once",
    Effect.VOLUME: "when the volume starts again",
    Effect.DAEMON: "when repld starts again",
    Effect.GROW: "only for a replica that is created later",
}


@click.command()
@click.argument("code", metavar="[CODE|KEY]", required=False)
@pass_session
def explain(session: Session, code: str | None) -> None:
    """Say what CODE means and what to do about it, or describe the setting KEY.

    CODE is that of an error, an event, a failover blocker or a problem in the status. Without it,
    list all codes.

    KEY is a key of a volume, such as cache, or of the configuration, such as node.listen. For a
    table, such as volumes or timeouts, list its keys. This needs no daemon.
    """
    if code is None:
        _list_all(session)
        return
    if _as_code(code) not in _by_code() and (keys := _keys_named(code)):
        _explain_keys(session, keys)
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


def _as_code(typed: str) -> str:
    return typed.strip(" []`'\":.,").upper().replace("-", "_")


def _uses_of(typed: str) -> list[Use]:
    """Return the uses of a code as it was typed or pasted. Raises UsageError."""
    code = _as_code(typed)
    known = _by_code()
    if code in known:
        return known[code]
    if code in ("OK", "DEGRADED", "CRITICAL") or code.isdecimal():
        raise UsageError(
            f"{typed!r} is a verdict or an exit status, not a code.",
            "a code stands in brackets behind a message, such as [PEER_SLOW]",
            Advice(
                Step("the cause of a verdict", "replctl status"),
                Step("the exit statuses", "replctl --help"),
            ),
        )
    close = [each for each in known if code and code in each][:5]
    close = close or difflib.get_close_matches(code, known)
    keys = similar_keys(typed, [each.name for each in key_index.all_keys()])[:3]
    if keys and typed.islower():
        # A code may be typed in lower case too, so the more similar one comes first.
        close = sorted([*keys, *close[:2]], key=lambda each: -_similarity(code, each.upper()))
        why = f"similar keys and codes: {', '.join(close)}"
        raise UsageError(f"There is no key or code {typed!r}.", why, f"replctl explain {close[0]}")
    raise UsageError(
        f"There is no code {typed!r}.",
        f"similar codes: {', '.join(close)}" if close else "a newer release may have it",
        f"replctl explain {close[0]}" if close else "list all codes:  replctl explain",
    )


def _similarity(one: str, other: str) -> float:
    return difflib.SequenceMatcher(None, one, other).ratio()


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


def _keys_named(typed: str) -> list[IndexedKey]:
    """Return the key that `typed` names. A last word, such as `listen`, may name several."""
    name = typed.partition("=")[0].strip(" []`'\":.,+-").lower().replace("-", "_")
    keys = list(key_index.all_keys())
    for each in keys:
        # Any name may stand for NAME, or none.
        path = re.escape(each.path).replace(r"\.NAME", r"(?:\.[^.]+)?")
        if name == each.name or (not each.is_table and re.fullmatch(path, name)):
            return [each]
    tables = [
        each for each in keys if each.is_table and each.path.lower() in (name, f"{name}.name")
    ]
    return tables or [each for each in keys if each.path.endswith(f".{name}")] or _whole_of(name)


def _whole_of(name: str) -> list[IndexedKey]:
    """Return the key whose value has the part `name`: `snapshots` for `snapshots.hourly`."""
    whole = name.rpartition(".")[0]
    return [
        each
        for each in key_index.settable_keys()
        if each.name == whole and each.key.kind.form.startswith("a table")
    ]


def _explain_keys(session: Session, keys: list[IndexedKey]) -> None:
    described = [_describe_key(each) for each in keys]
    session.object({"keys": described})
    page = Page(sys.stdout)
    for indexed, each in zip(keys, described, strict=True):
        if page.lines:
            page.add("")
        page.add(each["key"], colour=BOLD)
        page.add("Meaning  ", each["meaning"])
        if indexed.is_table:
            page.add("Keys     ", ", ".join(each["keys"]))
            continue
        page.add("Value    ", each["form"])
        page.add("Default  ", each["default"])
        page.add("Changes  ", _when(indexed))
        page.add("Set it   ", _how_to_set(indexed))
    session.data(page.text(), styled=True)


def _describe_key(indexed: IndexedKey) -> dict[str, Any]:
    key = indexed.key
    found = {"key": indexed.name, "path": indexed.path, "meaning": without_links(key.description)}
    if indexed.is_table:
        below = (each for each in key_index.all_keys() if each.path.startswith(f"{indexed.path}."))
        return {**found, "keys": [each.name for each in below if not each.is_table]}
    return {
        **found,
        "form": without_links(key.kind.form),
        "default": key_index.describe_default(key),
        "effect": indexed.effect(in_catalogue=True).value,
    }


def _when(indexed: IndexedKey) -> str:
    in_catalogue = indexed.effect(in_catalogue=True)
    in_files = indexed.effect(in_catalogue=False)
    if in_catalogue is in_files:
        return _WHEN[in_files]
    return f"{_WHEN[in_catalogue]}; for a volume of the files, {_WHEN[in_files]}"


def _how_to_set(indexed: IndexedKey) -> str:
    if indexed.name in key_index.PLACED_KEYS:
        return key_index.PLACED_KEYS[indexed.name].format(name="VOL")
    if indexed.is_of_volume:
        return f"replctl set VOL {indexed.name}=VALUE"
    is_live = indexed.effect(in_catalogue=False) is Effect.LIVE
    step = "replctl config reload" if is_live else "systemctl restart repld"
    return f"in [{indexed.path.rpartition('.')[0]}] of the configuration, then:  {step}"
