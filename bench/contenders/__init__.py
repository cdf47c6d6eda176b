"""Who takes part, by key. The order is the order of every table."""

from __future__ import annotations

from bench.contender import Contender
from bench.contenders.limit import COSTS, COSTS_WITH_CORE, Limit
from bench.contenders.limit_fuse import LimitThroughFuse
from bench.contenders.ours import NO_LANE, WRITEBACK, NbdServer, Repl, ThroughFuse, Tls
from bench.contenders.plain import Nbdkit, QemuNbd
from bench.contenders.qemu import QemuPair
from bench.database import BareFilesystem

CONTENDERS: dict[str, Contender] = {
    contender.key: contender
    for contender in (
        Repl("repl", "this project, two copies", replicated=True),
        Repl("repl-twin", "this project, a second time", replicated=True),
        ThroughFuse("repl-fuse", "this project, through the driver fuse", replicated=True),
        Repl("repl-python", "this project, without the lane", replicated=True, launcher=NO_LANE),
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
        Limit("limit", "C baseline, two copies", replicated=True),
        Limit("limit-rules", "C baseline with all our rules' costs", replicated=True, costs=COSTS),
        Limit(
            "limit-tls",
            "C baseline with our rules' costs, peers over TLS",
            replicated=True,
            costs=COSTS,
            tls=Tls.PEERS,
        ),
        LimitThroughFuse(
            "limit-fuse",
            "C baseline with our rules' costs, through the driver fuse",
            replicated=True,
            costs=COSTS,
        ),
        Limit(
            "limit-core",
            "C baseline with our rules' costs and our core's turns",
            replicated=True,
            costs=COSTS_WITH_CORE,
        ),
        *(
            Limit(f"limit-{cost}", f"C baseline with --{cost}", replicated=True, costs=(cost,))
            for cost in COSTS
        ),
        Limit("limit-saves", "C baseline with --saves", replicated=True, costs=("saves",)),
        QemuPair("mirror-tcp", "qemu mirror over TCP"),
        QemuPair("mirror-unix", "qemu mirror over a Unix socket", unix=True),
        Repl("repl-single", "this project, one copy", replicated=False),
        NbdServer(),
        Limit("limit-single", "C baseline, one copy", replicated=False),
        Nbdkit(),
        QemuNbd(),
        BareFilesystem(),
    )
}
