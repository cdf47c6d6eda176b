"""The settings that a backup carries: without secrets on the way in, and sorted on the way out.

The arguments of a program count as secret, as in `replctl report`, because nothing tells a password
from another word.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from repl.api.client import Client
from repl.api.commands import BackupTable
from repl.config.redaction import PROGRAM_KEYS, REMOVED, without_secrets
from repl.messages.errors import ReplError
from repl.messages.settings import inline_toml

#: Like `start`, these run something or write into a store. Each group is enabled whole or not.
_ACTIVE: Final = (PROGRAM_KEYS, ("backup",))
#: These wait for the data. A schedule would take snapshots of the blank volume, and a limit could
#: leave no space for the restore's own snapshot.
_AFTER_DATA: Final = ("snapshots", "snapshot_size")


def of_volume(client: Client, volume: str) -> dict[str, Any]:
    """Return the manifest's `settings`, `pvc`, `owner` and `replicas`. Release 0.3 tells none."""
    try:
        table = client.run(BackupTable(), volume)
    except ReplError as error:
        if error.code in ("USAGE", "DAEMON_TOO_OLD"):
            return {}
        raise
    replicas = client.volume(volume).get("replicas")
    return {
        "settings": without_secrets(table["settings"]),
        "pvc": table.get("pvc", ""),
        "owner": table.get("owner", ""),
        "replicas": replicas["wanted"] if replicas else 2,
    }


def mounted(settings: Mapping[str, Any]) -> list[str]:
    """Return the other volumes that these settings mount."""
    tables = (each for each in settings.get("start", ()) if isinstance(each, dict))
    return [each["volume"] for each in tables if "volume" in each]


def lacks_secret(value: Any) -> bool:
    """Return whether only the operator can complete this value."""
    return REMOVED in inline_toml(value)


def plain(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings that need no consent."""
    active = {"start", *(key for group in _ACTIVE for key in group)}
    return {key: value for key, value in settings.items() if key not in active}


def at_creation(settings: dict[str, Any]) -> dict[str, Any]:
    """Return the settings that a volume gets before its data."""
    return {key: value for key, value in plain(settings).items() if key not in _AFTER_DATA}


def active_groups(settings: dict[str, Any]) -> list[list[str]]:
    """Return the words of the programs and of the schedule, which need the operator's consent."""
    groups = ([word(key, settings[key]) for key in group if key in settings] for group in _ACTIVE)
    return [each for each in groups if each]


def word(key: str, value: Any, sign: str = "=") -> str:
    """Return a setting as an argument of `replctl set`."""
    return f"{key}{sign}{inline_toml(value)}"
