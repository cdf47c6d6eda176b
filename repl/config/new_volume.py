"""Choose the file, the peer and the backing of a new volume in files, and overwrite nothing."""

from __future__ import annotations

import itertools
import os
from pathlib import Path

from repl.config.settings import Config
from repl.messages.errors import Refused, UsageError


def check_name_is_free(config: Config, name: str, file: Path) -> None:
    if name in config.volumes:
        why, advice = f"{config.node.name} has a volume of that name", f"replctl status {name}"
    elif os.path.lexists(file):
        why, advice = f"{file} exists, and is not overwritten", "rename that file"
    else:
        return
    raise Refused(f"Cannot create {name}.", why, advice, code="VOLUME_EXISTS")


def only_peer(config: Config, name: str) -> list[str]:
    if len(config.peers) > 1:
        raise usage_error(
            name, f"this node has several peers: {', '.join(config.peers)}", "--peer NODE"
        )
    return list(config.peers)


def new_backing(config: Config, name: str) -> str:
    """Return a path that does not exist. A removed volume's file may have the plain name."""
    used = [volume.backing for volume in config.volumes.values()]
    folders = {os.path.dirname(path) for path in used if not Path(path).is_block_device()}
    folders = {folder for folder in folders if not f"{folder}/".startswith("/dev/")}
    if len(folders) > 1:
        why = f"the other backings are in several directories: {', '.join(sorted(folders))}"
        raise usage_error(name, why, "--backing PATH")
    default = config.cluster.backings if config.cluster else config.node.state_dir
    stem = os.path.join(folders.pop() if folders else default, name)
    paths = (f"{stem}.img" if n == 1 else f"{stem}.{n}.img" for n in itertools.count(1))
    return next(path for path in paths if not os.path.lexists(path) and path not in used)


def usage_error(name: str, why: str, options: str) -> UsageError:
    command = f"replctl volume create {name} --size SIZE {options}"
    return UsageError(f"Cannot create {name}.", why, command.rstrip())
