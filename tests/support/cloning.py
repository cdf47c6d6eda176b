"""A second daemon on loopback, with a copy of a node's state directory and other ports."""

import contextlib
import dataclasses
import shutil

from tests.support.daemon import PORTS


@contextlib.contextmanager
def running_clone(node):
    """Yield the clone once it answers. `node` must run, or nothing tells the two apart."""
    clone = dataclasses.replace(
        node,
        folder=node.folder.with_name(f"{node.name}-clone"),
        peer_port=PORTS.take(),
        nbd_port=PORTS.take(),
        process=None,
        groups=[],
    )
    node.freeze()
    try:
        shutil.copytree(node.state_dir, clone.state_dir)
    finally:
        node.thaw()
    try:
        clone.start()
        yield clone
    finally:
        assert not clone.clean_up()
        shutil.rmtree(clone.folder)


def held_back(node):
    """Return the code with which a daemon runs nothing, or None."""
    return node.status().get("held_back", {}).get("code")
