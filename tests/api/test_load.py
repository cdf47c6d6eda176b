"""The rates of `replctl top` are right or unknown, whatever happens between two samples."""

import pytest

from repl.api import load, samples
from repl.api.activity import KINDS
from repl.api.placeholders import stopped_volume, unanswered_volume
from repl.api.status import read_volume
from repl.messages.errors import Refused, TimedOut
from tests.cli import recorded


def replica(node, clock_s, requests, *, is_primary=True, pid=7, state="in-sync", size_bytes=1000):
    """Return a replica whose requests are all writes that take 2 ms."""
    counters = {
        "worker_pid": pid,
        "clock_s": clock_s,
        "requests": requests,
        "bytes_read": 0,
        "bytes_written": requests * size_bytes,
        "bounds_s": [0.001, 0.003],
        "counts": [0, requests, 0],
        "sum_s": requests * 0.002,
    }
    fields = {"node": node, "is_primary": is_primary, "state": state, "resync": None}
    return fields | {"counters": counters}


def secondary(node, clock_s, requests=0, **changed):
    return replica(node, clock_s, requests, is_primary=False, **changed)


def volume(*replicas, name="db", unanswered=(), volume_id="1"):
    return {"name": name, "id": volume_id, "replicas": [*replicas], "unanswered": [*unanswered]}


def sample(*volumes, problems=()):
    return {"node": "alpha", "volumes": list(volumes), "problems": list(problems)}


def load_between(before, after):
    (found,) = load.between(sample(before), sample(after), "requests")
    return found


def test_rates_cover_only_the_interval():
    found = load_between(volume(replica("a", 10, 5000)), volume(replica("a", 12, 5400)))
    assert (found.requests_per_s, found.write_bytes_per_s) == (200, 200_000)
    assert (found.latency_mean_s, found.latency_p99_s) == pytest.approx((0.002, 0.00298))


def test_an_idle_volume_has_zero_requests_and_no_latency():
    found = load_between(volume(replica("a", 10, 50)), volume(replica("a", 11, 50)))
    assert (found.requests_per_s, found.latency_mean_s) == (0, None)


def test_the_clients_of_all_nodes_are_added_by_each_nodes_own_clock():
    before = volume(replica("a", 10, 0), secondary("b", 9000))
    after = volume(replica("a", 11, 100), secondary("b", 9002, 60))
    assert load_between(before, after).requests_per_s == 130


def test_after_a_failover_the_new_primary_counts():
    before = volume(replica("a", 10, 9000), secondary("b", 50))
    after = volume(replica("b", 51, 70, state="degraded"), unanswered="a")
    found = load_between(before, after)
    assert (found.primary, found.state, found.requests_per_s) == ("b", "degraded", 70)


@pytest.mark.parametrize(
    "after",
    [
        pytest.param(volume(replica("a", 11, 900, pid=8)), id="new worker"),
        pytest.param(volume(replica("a", 11, 3)), id="counters went back"),
        pytest.param(volume(replica("a", 2, 900)), id="rebooted"),
        pytest.param(volume(replica("a", 10, 500)), id="no time has passed"),
        pytest.param(volume(replica("c", 11, 900)), id="first sample of this node"),
        pytest.param(volume(replica("a", 11, 900), volume_id="2"), id="another volume"),
        pytest.param(volume(secondary("b", 11), unanswered="a"), id="silent primary"),
        pytest.param(volume(unanswered="ab"), id="no node answers"),
    ],
)
def test_samples_that_cannot_be_compared_give_unknown_rates(after):
    found = load_between(volume(replica("a", 10, 500), secondary("b", 10)), after)
    assert (found.requests_per_s, found.write_bytes_per_s, found.latency_p99_s) == (None,) * 3


def test_a_restart_of_the_secondary_leaves_the_rates_known():
    before = volume(replica("a", 10, 0), secondary("b", 10))
    after = volume(replica("a", 11, 5), secondary("b", 11, pid=8))
    assert load_between(before, after).requests_per_s == 5


@pytest.mark.parametrize(
    ("after", "state"),
    [
        (volume(secondary("a", 1), secondary("b", 1)), "no-primary"),
        (volume(secondary("a", 1), unanswered="b"), "unknown"),
        (volume(secondary("a", 1), secondary("b", 1, state="unknown")), "unknown"),
        (volume(*(secondary(node, 1, state="stopped") for node in "ab")), "stopped"),
        (volume(*(replica(node, 1, 0, state="degraded") for node in "ab")), "split-brain"),
        (volume(replica("a", 1, 0), replica("b", 1, 0)), "in-sync"),
    ],
)
def test_the_state_follows_from_all_replicas(after, state):
    assert load_between(after, after).state == state


@pytest.mark.parametrize(
    ("measure", "names"),
    [("requests", "small large sick idle"), ("throughput", "large small sick idle")],
)
def test_the_busiest_is_first_and_a_healthy_idle_one_last(measure, names):
    def at(second):
        return sample(
            volume(replica("a", second, 0), name="idle"),
            volume(replica("a", second, 0, state="degraded"), name="sick"),
            volume(replica("a", second, second, size_bytes=1 << 20), name="large"),
            volume(replica("a", second, 100 * second), name="small"),
        )

    assert [each.name for each in load.between(at(1), at(2), measure)] == names.split()


@pytest.mark.parametrize(
    ("status", "state"),
    [
        (recorded.volume(), "in-sync"),
        (recorded.volume(peers=[]), "unreplicated"),
        (recorded.resyncing(), "resyncing"),
        (recorded.alone(), "degraded"),
        (recorded.alone() | {"alone": {"peer": "beta"}}, "frozen"),
        (recorded.split_brain(), "split-brain"),
        (stopped_volume("r0", 1, ["beta"], Refused("", code="VOLUME_STOPPED")), "stopped"),
    ],
)
def test_a_status_gives_the_replicas_state(status, state):
    assert samples.of_status(read_volume(status), "alpha")["state"] == state


def counting():
    latency = {kind: {"counts": [1, 2], "sum_s": 0.5} for kind in KINDS}
    return read_volume(recorded.volume(latency=latency, nbd={"requests": 12}))


def test_only_the_clients_reads_writes_and_flushes_make_the_latency():
    counters = samples.of_status(counting(), "alpha")["counters"]
    assert (counters["counts"], counters["sum_s"]) == ([3, 6], 1.5)


def test_the_last_counters_of_a_silent_worker_are_not_used():
    silent = unanswered_volume(counting(), TimedOut("", code="WORKER_SILENT"))
    found = samples.of_status(silent, "alpha")
    assert (found["state"], found["counters"]) == ("unknown", None)
