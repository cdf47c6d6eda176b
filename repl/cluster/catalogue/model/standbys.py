"""The catalogue's record of what a standby follows.

The replicas' metadata decides whether a volume is a standby. The serving primary copies that into
the entry, so that a standby which loses all its replicas is restored as a standby.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any

from repl.cluster.catalogue.model.entries import Standby, VolumeEntry


def of_status(status: Mapping[str, Any] | None) -> Standby | None:
    """Return the part of a standby's status that an update with the next backup leaves as it is."""
    if not status:
        return None
    files = {"--key-file": status["key_file"], "--credentials-file": status["credentials_file"]}
    options = [f"{option}={path}" for option, path in files.items() if path]
    store = shlex.join([status["store"], *options])
    return Standby(store, status["source"], status["line"], status["every_s"])


def recorded(volume: VolumeEntry, standby: Standby | None) -> VolumeEntry:
    """Return the entry of a volume that is this standby, or with None an ordinary volume."""
    return replace(volume, standby=standby, standby_counter=volume.counter + 1)


def to_json(standby: Standby | None) -> dict[str, Any] | None:
    """Return `standby` of the listing."""
    return None if standby is None else asdict(standby)
