"""A volume's settings in words: the advice to change one, and the form that `replctl set` takes.

The advice covers a volume of the catalogue and one of the files. A template may pass "{volume}" and
"{node}" as the names.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from dataclasses import replace
from shlex import quote
from typing import Any, Final

from repl.messages.steps import Advice, Step, Steps

#: Of the keys that advice names, those that a volume of the files reads only at its start.
READ_AT_START: Final = frozenset({"backing", "digests", "export", "peers", "start"})
#: After a change of these keys, the replicas need not get in sync again by themselves.
REPLACE_A_REPLICA: Final = frozenset({"backing", "peers"})
#: Text that TOML cannot take for a number, a flag, a list or a table, and so needs no quotes.
_PLAIN_TEXT: Final = r"(?!true|false|inf|nan|0x)(?:[A-Za-z/][\w./:@+-]*|[\d.]+[A-Za-z/]+)"


def change_setting(
    volume: str,
    key: str,
    value: str | bool | list[str] | None,
    *,
    is_in_catalogue: bool | None = None,
    node: str = "",
    is_local: bool = False,
) -> Advice:
    """Return the steps that give a setting a new value, and put it into effect.

    That is done on `node`, on the advising node if `is_local`, and otherwise on both.
    A `value` of None removes the key, and a list of one entry adds that entry. If
    `is_in_catalogue` is None, the caller does not know the kind, and the advice covers both.
    """
    table, toml = f"[volumes.{volume}]", json.dumps(value, ensure_ascii=False)
    if value is None:
        change, edit = f"{key}=", f"remove {key} from {table}"
    elif isinstance(value, list):
        (entry,) = value
        change, edit = f"{key}+={entry}", f"add {key} = {toml} to {table}"
    else:
        change = f"{key}={value if isinstance(value, str) else toml}"
        edit = f"set {key} = {toml} in {table}"
    in_catalogue = Advice(f"replctl set {volume} {quote(change)}")
    where = "" if node or is_local else "both nodes"
    reload = Step(f"{edit}, then", "replctl config reload", node, where)
    if key in READ_AT_START:
        starting = restart(volume) if key in REPLACE_A_REPLICA else restart_in_turn(volume)
        reload = replace(reload, command=f"{reload.command} && {starting}")
        if key == "backing":  # the catalogue places the replicas, so `set` refuses this key
            in_catalogue = Advice(f"replctl move {volume} --from NODE")
        elif key != "start":  # the catalogue changes the services while the volume runs
            in_catalogue += Step("then", starting)
    if is_in_catalogue is None:
        return for_either_kind(in_catalogue, reload)
    return in_catalogue if is_in_catalogue else Advice(reload)


def for_either_kind(in_catalogue: Steps, in_files: Steps) -> Advice:
    """Join the advice for a volume of the catalogue and that for a volume of the files."""
    return Advice(in_catalogue, Advice(in_files).after("or, for a volume of the files"))


def restart(volume: str) -> str:
    """Return the commands that restart a volume on the node that runs them."""
    return f"replctl volume stop {volume} && replctl volume start {volume}"


def restart_in_turn(volume: str, *, only_pending: bool = True) -> str:
    """Return the command that restarts the replicas of a volume that is in sync, on any node."""
    command = f"replctl volume restart {volume}"
    return f"{command} --pending" if only_pending else command


def value_text(value: Any) -> str:
    """Return what `replctl set` reads as this value behind `KEY=`. None becomes ""."""
    if value is None:
        return ""
    if isinstance(value, str) and re.fullmatch(_PLAIN_TEXT, value, re.ASCII):
        return value
    return inline_toml(value)


def inline_toml(value: Any) -> str:
    """Return a value as one line of TOML that has only printable characters."""
    if isinstance(value, dict):
        pairs = (f"{_toml_key(key)} = {inline_toml(inner)}" for key, inner in value.items())
        return f"{{{', '.join(pairs)}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(inline_toml, value))}]"
    text = json.dumps(value, ensure_ascii=False)
    return "".join(char if char.isprintable() else f"\\U{ord(char):08x}" for char in text)


def _toml_key(key: str) -> str:
    return key if re.fullmatch(r"[\w-]+", key, re.ASCII) else inline_toml(key)


def similar_keys(typed: str, known: Collection[str]) -> list[str]:
    """Return the keys that `typed` misspells or is a part of, the likeliest first."""
    import difflib

    word = typed.lower().replace("-", "_")
    close = difflib.get_close_matches(word, known, cutoff=0.8)
    containing = sorted((each for each in known if len(word) > 2 and word in each), key=len)
    return list(dict.fromkeys(close + containing)) or difflib.get_close_matches(word, known)


def unknown_key(typed: str, known: Collection[str]) -> tuple[str, str]:
    """Return the reason and the next step of the error for a key that no volume has."""
    similar = similar_keys(typed, known)[:3]
    if not similar:
        return f"{typed}: unknown key", "list the keys:  replctl explain volumes"
    meant = " or ".join(f"'{each}'" for each in similar)
    return f"{typed}: unknown key; did you mean {meant}?", f"replctl explain {similar[0]}"
