"""Who takes part, by key. The order is the order of every table."""

from __future__ import annotations

from bench.contender import Contender
from bench.contenders.limit import Limit
from bench.contenders.ours import WRITEBACK, NbdServer, Repl, ThroughFuse, Tls
from bench.contenders.plain import Nbdkit, QemuNbd
from bench.contenders.qemu import QemuPair
from bench.database import BareFilesystem
from tests.support.daemon import ROOT

CONTENDERS: dict[str, Contender] = {
    contender.key: contender
    for contender in (
        Repl("repl", "this project, two copies", replicated=True),
        Repl("repl-twin", "this project, a second time", replicated=True),
        ThroughFuse("repl-fuse", "this project, through the driver fuse", replicated=True),
        Repl("repl-interpreted", "this project, not compiled", replicated=True, root=ROOT),
        Repl("repl-writeback", "this project, writeback", replicated=True, options=(WRITEBACK,)),
        Repl("repl-no-spin", "this project, no spin", replicated=True, options=("spin = false",)),
        Repl(
            "repl-tls", "this project, two copies, peers over TLS", replicated=True, tls=Tls.PEERS
        ),
        Repl(
            "repl-nbds",
            "this project, two copies, peers and client over TLS",
            replicated=True,
            tls=Tls.EVERYWHERE,
        ),
        Limit("limit", "C limit, two copies", replicated=True),
        QemuPair("mirror-tcp", "qemu mirror over TCP"),
        QemuPair("mirror-unix", "qemu mirror over a Unix socket", unix=True),
        Repl("repl-single", "this project, one copy", replicated=False),
        NbdServer(),
        Limit("limit-single", "C limit, one copy", replicated=False),
        Nbdkit(),
        QemuNbd(),
        BareFilesystem(),
    )
}
