"""The peer's latency runs from a write's frame to the ACK that covers it."""

from repl.core.model.outbox import SendJob
from repl.core.wire import Type
from repl.node.worker.datapath.latency import ReplicaLatency


def frames(kind, *numbers):
    return [(kind, seq, 0, 0, 0, 0, None) for seq in numbers]


def jobs(kind, *numbers):
    return [SendJob(*frame) for frame in frames(kind, *numbers)]


def counted(latency):
    return sum(latency.peer.counts()), latency.peer.sum_s


def test_cumulative_ack_ends_the_batches_that_it_covers():
    latency = ReplicaLatency()
    latency.on_sent(jobs(Type.WRITE, 1, 2), 10.0)
    latency.on_sent(jobs(Type.RESYNC_WRITE, 3), 10.0)
    latency.on_sent(jobs(Type.WRITE, 4), 11.0)
    latency.on_sent(jobs(Type.WRITE, 5), 12.0)
    latency.on_received(frames(Type.ACK, 1) + frames(Type.PONG, 9), 12.0)
    assert counted(latency) == (0, 0)
    latency.on_received(frames(Type.ACK, 2, 4), 13.0)
    assert counted(latency) == (3, 2 * 3.0 + 2.0)
    latency.on_received(frames(Type.ACK, 5), 13.0)
    latency.on_sent(jobs(Type.WRITE, 6), 14.0)
    latency.on_received(frames(Type.ACK, 6), 14.5)
    assert counted(latency) == (5, 8.0 + 1.0 + 0.5)


def test_writes_of_a_lost_connection_are_not_counted():
    latency = ReplicaLatency()
    for seq in range(1, 100_000):
        latency.on_sent(jobs(Type.WRITE, seq), 1.0)
    latency.on_connected()
    latency.on_sent(jobs(Type.WRITE, 1), 50.0)
    latency.on_received(frames(Type.ACK, 1), 51.0)
    assert counted(latency) == (1, 1.0)
