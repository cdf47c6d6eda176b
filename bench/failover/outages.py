"""How long a volume takes no writes when it moves to the other node."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from pathlib import Path

from bench.failover.clients import Writer
from bench.failover.cluster import serving_cluster
from bench.processes import ContenderBroke
from bench.scale.curves import Figures
from repl.api.client import Client
from repl.api.commands import Switch
from tests.support.lab import Lab
from tests.support.ledger_client import judge_over_nbd

#: The load runs for a random time before the event, so that the event meets every phase of the
#: pings and of etcd's heartbeats.
LOAD_S = (0.5, 1.0)


def power_cut(_folder: Path, lease_s: float, *, of_leader: bool) -> Figures:
    """The primary's machine loses power, and its voter with it."""
    with serving_cluster(lease_s) as lab:
        leader = "alpha" if of_leader else "witness"
        lab.make_leader(leader)

        def cut() -> None:
            if not lab.voters[leader].is_leader:
                raise ContenderBroke("etcd changed its leader before the power cut")
            lab.power_off(lab.alpha)

        return {"s": _outage_s(lab, cut)}


def switch(_folder: Path, lease_s: float) -> Figures:
    """An operator moves the volume, with the request that `replctl switch` sends."""
    with serving_cluster(lease_s) as lab:
        control = Client(str(lab.alpha.control))
        command = Switch(to="beta", drop_clients=True)
        return {"s": _outage_s(lab, lambda: control.run(command, "r0"))}


def _outage_s(lab: Lab, move: Callable[[], object]) -> float:
    """Return the time from the last write that alpha acknowledged to the first that beta did.

    Raises AssertionError if beta lacks a write that alpha acknowledged.
    """
    alpha, beta = lab.nodes
    old, new = Writer(alpha, part=0), Writer(beta, part=1)
    with old.client, new.client:
        old.client.wait_acknowledged(1)
        time.sleep(random.uniform(*LOAD_S))
        if new.client.acknowledged:
            raise ContenderBroke("the volume moved before it was meant to")
        move()
        new.client.wait_acknowledged(1)
    old.check_no_errors()
    new.check_no_errors()
    judge_over_nbd(old, beta.uri())
    return new.first_s - old.last_s
