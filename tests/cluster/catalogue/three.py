"""A cluster of reports alone, for the pure rules of volumes with three replicas."""

from __future__ import annotations

import itertools
from dataclasses import replace

from repl.cluster.catalogue.model.entries import Catalogue, Creation, NodeEntry, VolumeEntry
from repl.cluster.catalogue.model.reports import (
    FEATURE_LEVEL,
    ClusterView,
    NodeReport,
)
from repl.cluster.catalogue.requests import orders
from repl.cluster.catalogue.requests.list_history import with_changes
from tests.support.replica_reports import changed_report, report_with

GIB = 1 << 30


class Cluster:
    """One node for each letter of `names`. `zones` has a letter for the zone of each."""

    def __init__(self, names="abcd", zones=""):
        zone_of = dict(zip(names, zones, strict=False))
        entries = [NodeEntry(name, f"{name}:7790", zone=zone_of.get(name, "")) for name in names]
        self.catalogue = Catalogue().merged(entries)
        report = NodeReport(
            backings="/srv",
            capacity_bytes=10 * GIB,
            keep_s=1,
            state_id=1,
            feature_level=FEATURE_LEVEL,
        )
        self.reports = dict.fromkeys(names, report)
        self.silent_s = dict.fromkeys(names, 0.0)
        self.unconfirmed = frozenset()
        self.random_id = itertools.count(1).__next__

    @property
    def view(self):
        return ClusterView(self.catalogue, self.reports, self.silent_s, self.unconfirmed)

    @property
    def volume(self):
        return self.catalogue.named("db")

    def write(self, entry):
        new = replace(entry, counter=entry.counter + 1)
        if isinstance(new, VolumeEntry):
            new = with_changes(self.catalogue.volumes.get(new.id), new)
        self.catalogue = self.catalogue.merged([new])

    def change_report(self, node, **fields):
        self.reports[node] = replace(self.reports[node], **fields)

    def change_replica(self, node, **fields):
        self.change_report(node, replicas={"db": changed_report(self.replica(node), **fields)})

    def replica(self, node):
        return self.reports[node].replicas["db"]

    def kill(self, node):
        self.silent_s[node] = 3600.0

    def plan(self, *changes, **arguments):
        """Return the entry that `create db` would write."""
        order = orders.NewVolume("db", GIB, Creation(), changes, **arguments)
        return orders.create(self.view, order, "", self.random_id)

    def create(self, nodes="abc", *changes):
        """Make `db` on these nodes. The first serves, and all are in sync."""
        entry = self.plan(f"replicas={len(nodes)}", *changes, nodes=list(nodes))
        self.write(replace(entry, creation=None))
        self.run(nodes)
        return self

    def run(self, named, third=""):
        """Let the nodes report the present entry. `named` are primary, secondary and follower."""
        volume = self.volume
        primary = named[0]
        for replica in volume.placed:
            node = replica.node
            report = report_with(
                "db",
                replica.id,
                volume.counter,
                GIB,
                volume.volume_id,
                peer=primary if node != primary else named[1:2] or volume.nodes_without(node)[0],
                is_serving=node == primary,
                is_in_sync=node in named and len(named) > 1,
                is_peer_primary=node in named[1:],
                is_whole=node in named or node in volume.nodes,
                members=tuple(named[:2]),
                follower=named[2:],
                in_sync=tuple(named) if node in named else (),
                is_follower=node == named[2:],
                third=(named[2:] or third) if node == primary else "",
            )
            self.change_report(node, replicas={"db": report})
