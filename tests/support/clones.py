"""A copy of a node with the same name, files and certificate, as a cloned machine has them."""

from __future__ import annotations

import contextlib
import re
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from tests.support.daemon import PORTS, Node, Place

#: Another address than that of any node on loopback.
ELSEWHERE = Place("127.0.0.77")


@contextlib.contextmanager
def clone_of(node: Node, folder: Path, place: Place = ELSEWHERE) -> Iterator[Node]:
    """Yield a stopped copy of `node` in `folder`, and remove it afterwards.

    It lacks the record by which a daemon notices that its machine is a copy, so it dials its peer.
    """
    clone = replace(
        node,
        folder=folder,
        place=place,
        nbd_port=PORTS.take(),
        disk_folder=None,
        run_folder=None,
        process=None,
        groups=[],
    )
    try:
        # A running daemon's temporary files come and go.
        left_out = shutil.ignore_patterns(".*", "machine.json")
        shutil.copytree(node.state_dir, clone.state_dir, ignore=left_out)
        for volume in node.volumes:
            shutil.copy2(node.backing(volume.name), clone.backing(volume.name))
        clone.write_config()
        yield clone
    finally:
        survivors = clone.clean_up()
        shutil.rmtree(folder, ignore_errors=True)
        assert not survivors, f"processes that no SIGKILL ends: {survivors}"


def has_shaken_hands(clone: Node) -> bool:
    """Return whether any handshake has been decided on the copy. Its log has only its own lines."""
    rules = re.findall(r"\brule=([\w-]+)", clone.log_text())
    return any(rule != "goodbye" for rule in rules)
