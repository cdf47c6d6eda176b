"""The fuzz targets by name: what is run, how its inputs are made, and what is instrumented."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType
from typing import Final

from tests.fuzz.grammar import Grammar

HERE: Final = Path(__file__).resolve().parent
#: Inputs that reach what others do not, and inputs that once failed: both are replayed by tests.
CORPUS: Final = HERE / "corpus"
REGRESSIONS: Final = HERE / "regressions"


@dataclass(frozen=True)
class Target:
    """One thing that is fuzzed. Its module is imported only when it is used."""

    name: str
    module: str
    #: Packages whose coverage guides the fuzzer.
    instrumented: tuple[str, ...]
    #: No input is made longer than this.
    input_bytes_max: int = 16 << 10
    #: It runs real data paths, so one input takes about a second. `test_lane.py` tests it.
    is_slow: bool = False

    def _module(self) -> ModuleType:
        return importlib.import_module(f"tests.fuzz.{self.module}")

    @property
    def run(self) -> Callable[[bytes], object]:
        """Run one input; anything that is raised is a failure."""
        found: Callable[[bytes], object] = self._module().run
        return found

    def grammar(self) -> Grammar:
        """How its inputs are changed."""
        found: Grammar = self._module().grammar()
        return found

    def seeds(self) -> Sequence[bytes]:
        """Good inputs to begin with."""
        found: Sequence[bytes] = self._module().seeds()
        return found

    def kept(self) -> list[Path]:
        """Its inputs in the repository."""
        folders = (REGRESSIONS / self.name, CORPUS / self.name)
        return [path for folder in folders for path in sorted(folder.glob("*.bin"))]


_LANE: Final = ("repl.node.worker.datapath.lane", "repl.core.lane")

TARGETS: Final = {
    target.name: target
    for target in (
        Target("nbd-handshake", "handshake", ("nbdserver",)),
        Target("nbd-transmission", "transmission", ("nbdserver",), 32 << 10),
        Target(
            "peer-stream",
            "peer_stream",
            ("repl.core.wire", "repl.link.connection", "repl.link.framed_socket"),
        ),
        Target(
            "peer-hello",
            "peer_hello",
            (
                *(
                    "repl.core.wire",
                    "repl.core.handshake.hello",
                    "repl.core.handshake.decision",
                    "repl.core.model.lineage",
                ),
                *("repl.link.preamble", "repl.link.tls"),
            ),
        ),
        Target("peer-session", "peer_session", ("repl.core",)),
        Target(
            "forwarding-link",
            "forwarding_link",
            ("repl.node.worker.forwarding", "repl.core.forwarding"),
        ),
        Target("metadata-file", "metadata_file", ("repl.disk.replica", "repl.core.model.bitmap")),
        Target("control-request", "control", ("repl.api.declaration",)),
        Target("lane-requests", "lane.requests", _LANE, is_slow=True),
        Target("lane-frames", "lane.frames", _LANE, is_slow=True),
        Target("lane-disk", "lane.disk", _LANE, is_slow=True),
        Target("lane-checks", "lane.checks", _LANE, is_slow=True),
    )
}
QUICK_TARGETS: Final = [name for name, target in TARGETS.items() if not target.is_slow]
