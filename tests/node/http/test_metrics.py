"""Metrics: names, values from the last known status, and a scrape over HTTP."""

from __future__ import annotations

import asyncio
import dataclasses
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest
import uvloop

from nbdserver.counters import End, HandshakeCounters, TransmissionCounters
from repl.api.commands import JsonObject
from repl.api.placeholders import unknown_volume
from repl.config.resolver import Endpoint
from repl.node.http import metrics
from repl.node.http.metrics import (
    CONNECTION_ENDS,
    CONNECTION_STATES,
    DISK_STATES,
    HANDSHAKE_OUTCOMES,
    ROLES,
    MetricsServer,
    VolumeCollector,
)
from repl.node.supervisor.listeners.sockets import listen_tcp
from tests.cli import recorded
from tests.node.http import healthy
from tests.node.http.test_server import RecordingBackend, run
from tests.support.daemon import PORTS
from tests.support.web import samples_of

R0: JsonObject = {
    "name": "r0",
    "size_bytes": 1 << 30,
    "role": "primary",
    "disk_state": "up-to-date",
    "serving": True,
    "clients": 3,
    "intent_bytes": 5 << 20,
    "spun_s": 1.5,
    "lane": {"state": "on", "carried": 60, "declined": {"size": 7}},
    "io_limits": {
        "iops_limit": 500,
        "bandwidth_limit_bytes_per_s": 0,
        "delayed_requests": 40,
        "waited_s": 2.5,
    },
    "problem": None,
    "peers": [{"name": "beta", "connection_state": "connecting", "out_of_sync_bytes": 8192}],
    "nbd": dataclasses.asdict(TransmissionCounters(requests=70, bytes_read=4096, stalled=2))
    | {"over_limit": 5, "bytes_held": 1 << 20},
}
#: A frozen volume with a copy that is paused, limited and slow.
R2: JsonObject = R0 | {
    "name": "r2",
    "frozen": True,
    "alone": {"peer": "beta", "for_s": 3.0},
    "frozen_s_total": 12.5,
    "without_redundancy_s_total": 90.5,
    "worker_starts_total": 2,
    "forwarding": recorded.forwarding(primary_only_clients=1)["forwarding"],
    "failover": {"armed": True, "paused": False, "blockers": []},
    "resync_order": {"paused": True, "rate_limit_bytes_per_s": 5000, "by": "", "since_s": 1},
    "peers": [
        {
            "name": "beta",
            "connection_state": "connected",
            "out_of_sync_bytes": 8192,
            "slow_s": 2.0,
            "round_trip_s": 0.002,
            "resync": {"remaining_bytes": 4096, "stalled": "paused by an operator on alpha"},
            "resync_sent_bytes_total": 77,
        }
    ],
}
EVENTS: JsonObject = {
    "last_number": 9,
    "info": 5,
    "warning": 3,
    "error": 1,
    "suppressed": 4,
    "unstored": 2,
    "followers": 1,
    "followers_dropped": 6,
}


class StatusBackend(RecordingBackend):
    def last_status(self) -> JsonObject:
        return {
            "node": "alpha",
            "version": "9.9",
            "build": "interpreted",
            "nbd": dataclasses.asdict(HandshakeCounters(accepted=9, timed_out=4))
            | {"handshakes": 1, "held": 0, "tls_proxies": 2},
            "events": EVENTS,
            "listeners": [{"setting": "[node] listen", "waiting": True}],
            "volumes": [
                R0,
                unknown_volume("r1", 4096, ()) | {"problem": {"code": "UNEXPECTED"}},
                R2,
            ],
        }


async def scraped() -> dict[tuple[str, ...], float]:
    """Return (name, sorted label values…) -> value, as a scrape of a running server gives them."""
    port = PORTS.take()
    listener = listen_tcp(Endpoint("127.0.0.1", port))
    server = MetricsServer(StatusBackend())
    await server.start()
    serving = asyncio.create_task(server.serve(listener))
    try:
        async with (
            aiohttp.ClientSession() as session,
            session.get(f"http://127.0.0.1:{port}/metrics") as answer,
        ):
            assert answer.status == 200
            assert answer.headers["Content-Type"].startswith("text/plain")
            text = await answer.text()
    finally:
        serving.cancel()
        await asyncio.wait([serving])
        await server.close()
        listener.close()
    return samples_of(text)


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_scrape_shows_each_volume_and_peer(loop: Any) -> None:
    async def scenario() -> None:
        found = await scraped()
        assert found[("repl_build_info", "interpreted", "9.9")] == 1
        assert found[("repl_volume_size_bytes", "r0")] == 1 << 30
        assert found[("repl_volume_serving", "r0")] == 1
        assert found[("repl_volume_serving", "r1")] == 0
        assert found[("repl_volume_clients", "r0")] == 3
        assert found[("repl_volume_intent_bytes", "r0")] == 5 << 20
        assert found[("repl_volume_intent_bytes", "r1")] == 0
        assert found[("repl_volume_spin_seconds_total", "r0")] == 1.5
        assert found[("repl_volume_problem", "r0")] == 0
        assert found[("repl_volume_problem", "r1")] == 1
        assert found[("repl_peer_out_of_sync_bytes", "beta", "r0")] == 8192
        assert found[("repl_volume_role", "primary", "r0")] == 1
        assert found[("repl_volume_role", "secondary", "r0")] == 0
        assert all(key[0].startswith("repl_") for key in found)

    run(scenario, loop)


def test_scrape_counts_the_requests_of_the_lane_by_reason() -> None:
    found = asyncio.run(scraped())
    assert found[("repl_lane_state", "on", "r0")] == 1
    assert found[("repl_lane_state", "off", "r0")] == 0
    assert found[("repl_lane_carried_requests_total", "r0")] == 60
    assert found[("repl_lane_declined_requests_total", "size", "r0")] == 7
    assert found[("repl_lane_declined_requests_total", "pin", "r0")] == 0
    assert ("repl_lane_carried_requests_total", "r1") not in found


def test_a_former_volume_has_no_series(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(R0, "is_former", True)
    assert not [key for key in asyncio.run(scraped()) if "r0" in key]


def test_scrape_shows_the_io_limits_and_the_time_waited() -> None:
    found = asyncio.run(scraped())
    assert found[("repl_volume_iops_limit", "r0")] == 500
    assert found[("repl_volume_bandwidth_limit_bytes_per_second", "r0")] == 0
    assert found[("repl_volume_limit_delayed_requests_total", "r0")] == 40
    assert found[("repl_volume_limit_wait_seconds_total", "r0")] == 2.5


@pytest.mark.parametrize(("page_s", "pages"), [(1e9, 1), (0.0, 3)])
def test_scrapes_in_quick_succession_share_a_page(
    monkeypatch: pytest.MonkeyPatch, page_s: float, pages: int
) -> None:
    monkeypatch.setattr(metrics, "PAGE_S", page_s)
    backend = StatusBackend()
    looks: list[JsonObject] = []

    def last_status() -> JsonObject:
        looks.append(StatusBackend.last_status(backend))
        return looks[-1]

    monkeypatch.setattr(backend, "last_status", last_status)

    async def scenario() -> None:
        port = PORTS.take()
        listener = listen_tcp(Endpoint("127.0.0.1", port))
        server = MetricsServer(backend)
        await server.start()
        serving = asyncio.create_task(server.serve(listener))
        async with aiohttp.ClientSession() as session:
            texts = set()
            for _ in range(3):
                async with session.get(f"http://127.0.0.1:{port}/metrics") as answer:
                    texts.add(await answer.text())
        assert len(texts) == 1 and len(looks) == pages
        serving.cancel()
        await asyncio.wait([serving])
        await server.close()
        listener.close()

    run(scenario, asyncio.new_event_loop)


def test_states_are_sets_of_which_exactly_one_is_true() -> None:
    async def scenario() -> None:
        found = await scraped()
        for name, states, labels in (
            ("repl_volume_role", ROLES, ("r0",)),
            ("repl_volume_disk_state", DISK_STATES, ("r0",)),
        ):
            values = [found[(name, state, *labels)] for state in states]
            assert sorted(values) == [0.0] * (len(states) - 1) + [1.0]
        connection = [
            found[("repl_peer_connection_state", state, "beta", "r0")]
            for state in CONNECTION_STATES
        ]
        assert connection == [0, 1, 0, 0, 0]

    run(scenario)


def test_scrape_shows_what_nbd_clients_did() -> None:
    async def scenario() -> None:
        found = await scraped()
        assert found[("repl_nbd_accepted_total",)] == 9
        assert found[("repl_listener_waiting", "[node] listen")] == 1
        assert found[("repl_nbd_handshakes_total", "timed_out")] == 4
        assert found[("repl_nbd_handshakes_in_progress",)] == 1
        assert found[("repl_nbd_tls_proxies",)] == 2
        assert found[("repl_volume_nbd_requests_total", "r0")] == 70
        assert found[("repl_volume_nbd_bytes_read_total", "r0")] == 4096
        assert found[("repl_volume_nbd_connections_ended_total", "stalled", "r0")] == 2
        assert found[("repl_volume_nbd_connections_ended_total", "over_limit", "r0")] == 5
        assert found[("repl_volume_nbd_bytes_held", "r0")] == 1 << 20
        assert found[("repl_nbd_limits_met_total", "handshakes")] == 0
        assert found[("repl_volume_nbd_limits_met_total", "unsent_bytes", "r0")] == 0
        # A volume whose worker has not spoken has counted nothing.
        assert ("repl_volume_nbd_requests_total", "r1") not in found

    run(scenario)


def test_every_defined_metric_has_samples_under_its_name_and_labels() -> None:
    found = {
        (sample.name.removesuffix("_sum"), tuple(sample.labels))
        for family in VolumeCollector(SimpleNamespace(last_status=healthy.with_standby)).collect()
        for sample in family.samples
        if not sample.name.endswith(("_bucket", "_count"))
    }
    assert found == {(metric.name, metric.labels) for metric in metrics.METRICS}


def test_histogram_buckets_are_cumulative_and_end_with_the_count() -> None:
    buckets = metrics.Buckets([0.001, 1.0], {"counts": [2, 3, 1], "sum_s": 9.0})
    assert buckets.cumulative() == [("0.001", 2), ("1.0", 5), ("+Inf", 6)]


def test_clients_are_counted_by_route_and_have_no_label_of_their_own() -> None:
    found = asyncio.run(scraped())
    for volume, counts in {"r0": [3, 0, 0], "r2": [1, 2, 0]}.items():
        assert [found["repl_volume_client_routes", r, volume] for r in metrics.ROUTES] == counts
    assert found["repl_forwarding_closed_clients_total", "data-lost", "r2"] == 1
    assert found["repl_forwarding_replayed_requests_total", "r2"] == 32
    assert ("repl_forwarding_requests_total", "r0") not in found


def test_the_seconds_without_redundancy_are_counted() -> None:
    found = asyncio.run(scraped())
    name = "repl_volume_without_redundancy_seconds_total"
    assert (found[name, "r0"], found[name, "r2"]) == (0, 90.5)


def test_orders_waits_and_copies_are_shown() -> None:
    async def scenario() -> None:
        found = await scraped()
        for volume, values in (("r0", (0, 0, 0, 0, 0, 0)), ("r2", (1, 1, 12.5, 1, 5000, 2))):
            names = (
                "repl_volume_frozen",
                "repl_volume_waits_for_permit",
                "repl_volume_waited_for_permit_seconds_total",
                "repl_resync_paused",
                "repl_resync_rate_limit_bytes_per_second",
                "repl_worker_starts_total",
            )
            assert tuple(found[(name, volume)] for name in names) == values
        assert [found[("repl_failover_ready", name)] for name in ("r0", "r1", "r2")] == [0, 0, 1]
        assert (found[("repl_failover_armed", "r2")], found[("repl_failover_paused", "r2")]) == (
            1,
            0,
        )
        assert ("repl_failover_armed", "r0") not in found
        assert found[("repl_peer_slow_seconds", "beta", "r0")] == 0
        assert found[("repl_peer_slow_seconds", "beta", "r2")] == 2
        assert ("repl_peer_round_trip_seconds", "beta", "r0") not in found, "nobody knows it"
        assert found[("repl_peer_round_trip_seconds", "beta", "r2")] == 0.002
        assert found[("repl_peer_resync_remaining_bytes", "beta", "r0")] == 0
        assert found[("repl_peer_resync_remaining_bytes", "beta", "r2")] == 4096
        assert found[("repl_peer_resync_stalled", "beta", "r2")] == 1
        assert found[("repl_peer_resync_sent_bytes_total", "beta", "r2")] == 77

    run(scenario)


def test_every_way_to_end_has_its_metric() -> None:
    assert set(CONNECTION_ENDS) == {end.value for end in End} | {"over_limit"}
    counted = {field.name for field in dataclasses.fields(HandshakeCounters)}
    no_outcomes = {"accepted", "encrypted", "limits", "tls_proxies_lost"}
    assert set(HANDSHAKE_OUTCOMES) == counted - no_outcomes


def test_events_are_counted_and_so_are_those_that_nobody_got() -> None:
    async def scenario() -> None:
        found = await scraped()
        by_severity = [found[("repl_events_total", s)] for s in ("info", "warning", "error")]
        assert by_severity == [5, 3, 1]
        assert found[("repl_events_suppressed_total",)] == 4
        assert found[("repl_events_unstored_total",)] == 2
        assert found[("repl_event_followers",)] == 1
        assert found[("repl_event_followers_dropped_total",)] == 6

    run(scenario)


@pytest.mark.parametrize(
    ("target", "host", "is_public", "status"),
    [
        ("/metrics", "localhost:9790", False, 200),
        ("/metrics", None, False, 200),
        ("/metrics", "other.test", False, 421),
        ("/metrics", "other.test", True, 200),
        pytest.param("/" + "x" * 9000, "localhost", False, 400, id="overlong"),
    ],
)
def test_guards_are_those_of_the_web_page(target, host, is_public, status, caplog) -> None:
    async def scenario() -> None:
        port = PORTS.take()
        listener = listen_tcp(Endpoint("127.0.0.1", port))
        server = MetricsServer(StatusBackend(), lambda: is_public)
        await server.start()
        serving = asyncio.create_task(server.serve(listener))
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        header = f"Host: {host}\r\n" if host else ""
        writer.write(f"GET {target} HTTP/1.0\r\n{header}\r\n".encode())
        answer = await reader.read()
        writer.close()
        serving.cancel()
        await asyncio.wait([serving])
        await server.close()
        listener.close()
        assert int(answer.split()[1]) == status

    run(scenario)
    assert not caplog.records
