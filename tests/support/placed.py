"""Three real `repld` whose volume gets the settings of a catalogue from a file.

A test so decides at which moment a node learns of a move. Run as a module, this is that daemon.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from repl.api.client import Client
from repl.api.commands import Reload
from tests.support.daemon import Json, Node, VolumeSpec
from tests.support.pair import Pair

PLACEMENT = "placement.json"


class PlacedNode(Node):
    """A node that knows the addresses of `others`."""

    others: tuple[Node, ...] = ()

    def repld_command(self) -> list[str]:
        return [sys.executable, "-m", "tests.support.placed", "--config", str(self.config_path)]

    def config_text(self) -> str:
        tables = (f'[peers.{o.name}]\naddress = "127.0.0.1:{o.peer_port}"\n' for o in self.others)
        return "\n".join([super().config_text(), *tables])


@dataclass
class Trio:
    """The nodes alpha, beta and gamma. The first two are a pair at first."""

    folder: Path
    alpha: PlacedNode
    beta: PlacedNode
    gamma: PlacedNode

    @classmethod
    @contextlib.contextmanager
    def make(cls, volume: VolumeSpec, failover: tuple[str, ...] = ()) -> Iterator[Trio]:
        """Prepare nodes that do not run yet; clean everything up at the end."""
        folder = Path(tempfile.mkdtemp(prefix="repl-trio-"))
        names = ("alpha", "beta", "gamma")
        nodes = [PlacedNode(name, folder / name, (volume,), failover=failover) for name in names]
        for node in nodes:
            node.others = tuple(other for other in nodes if other is not node)
            node.write_config()
        trio = cls(folder, *nodes)
        place(trio.alpha, trio.beta)
        place(trio.beta, trio.alpha)
        try:
            yield trio
        except BaseException:
            for node in nodes:
                print(node.log_tail(100) if node.log_path.exists() else "")
            raise
        finally:
            survivors = [pid for node in nodes for pid in node.clean_up()]
            shutil.rmtree(folder, ignore_errors=True)
            assert not survivors, f"processes that no SIGKILL ends: {survivors}"

    def pair(self, one: Node, other: Node) -> Pair:
        return Pair(self.folder, one, other)


def place(node: Node, peer: Node, **fields: Any) -> None:
    """Give the node's volume this peer and these `VolumeSettings`, at once if it runs."""
    (node.folder / PLACEMENT).write_text(json.dumps({"peers": [peer.name], **fields}))
    if node.process is not None:
        Client(str(node.control)).run(Reload())


def wait_move(node: Node, state: str) -> Json:
    """Wait until the node's move has this state, and return its `move`."""
    volume = node.wait_volume(lambda v: (v.get("move") or {}).get("state") == state, state)
    return dict(volume["move"])


def main() -> int:
    from repl.config import diff, settings
    from repl.node import main as repld

    load_config = settings.load_config

    def load_placed(path: str, node: str | None = None) -> settings.Config:
        config = load_config(path, node)
        fields = json.loads(Path(path).with_name(PLACEMENT).read_text())
        fields |= {"peers": tuple(fields["peers"])}
        volumes = {name: replace(each, **fields) for name, each in config.volumes.items()}
        return replace(config, volumes=volumes)

    settings.load_config = load_placed  # type: ignore[assignment]
    diff._FIELDS_READ_AT_START -= {"peers"}  # type: ignore[misc]
    return repld.main()


if __name__ == "__main__":
    sys.exit(main())
