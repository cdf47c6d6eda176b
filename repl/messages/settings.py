"""The advice to change a volume's setting, for a volume of the catalogue and for one of the files.

A template may pass "{volume}" and "{node}" as the names.
"""

from __future__ import annotations

import json
from shlex import quote
from typing import Final

#: Of the keys that advice names, those that a volume of the files reads only at its start.
READ_AT_START: Final = frozenset({"backing", "digests", "export", "peers", "start"})


def change_setting(
    volume: str,
    key: str,
    value: str | bool | list[str] | None,
    *,
    is_in_catalogue: bool | None = None,
    on: str = "both nodes",
    before_reload: str = "then there:  ",
) -> str:
    """Return the steps that give a setting a new value, and put it into effect `on` a node.

    A `value` of None removes the key, and a list of one entry adds that entry. If
    `is_in_catalogue` is None, the caller does not know the kind, and the advice covers both.
    `before_reload` leads from the edit of the files to their reload.
    """
    table, toml = f"[volumes.{volume}]", json.dumps(value, ensure_ascii=False)
    if value is None:
        change, edit = f"{key}=", f"remove {key} from {table}"
    elif isinstance(value, list):
        (entry,) = value
        change, edit = f"{key}+={entry}", f"add  {key} = {toml}  to {table}"
    else:
        change = f"{key}={value if isinstance(value, str) else toml}"
        edit = f"set  {key} = {toml}  in {table}"
    in_catalogue = f"replctl set {volume} {quote(change)}"
    in_files = f"on {on}, {edit}; {before_reload}replctl config reload"
    if key in READ_AT_START:
        in_files += f" && {restart(volume)}"
        if key == "backing":  # the catalogue places the replicas, so `set` refuses this key
            in_catalogue = f"replctl move {volume} --from NODE"
        elif key != "start":  # the catalogue changes the services while the volume runs
            in_catalogue += f"; then on {on}:  {restart(volume)}"
    if is_in_catalogue is None:
        return for_either_kind(in_catalogue, in_files)
    return in_catalogue if is_in_catalogue else in_files


def for_either_kind(in_catalogue: str, in_files: str) -> str:
    """Join the advice for a volume of the catalogue and that for a volume of the files."""
    return f"{in_catalogue}   (for a volume of the files: {in_files})"


def restart(volume: str) -> str:
    """Return the commands that restart a volume on the node that runs them."""
    return f"replctl volume stop {volume} && replctl volume start {volume}"
