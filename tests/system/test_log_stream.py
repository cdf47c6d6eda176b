"""The queue in front of stderr: it never blocks, and it accounts for every line."""

import os
import subprocess
import sys

import pytest

from repl.system.log_stream import LogStream, describe_loss
from tests.support.daemon import wait_for
from tests.support.stalled_log import StalledLog


@pytest.fixture
def log():
    with StalledLog() as log:
        yield log


@pytest.mark.parametrize("is_blocking", [True, False])
def test_every_line_is_written_in_order_or_counted(log, is_blocking):
    log.stall()
    os.set_blocking(log.fd, is_blocking)
    stream, losses = LogStream(log.fd, waiting_bytes_max=1000), []
    stream.on_loss = lambda: losses.append(stream.dropped)
    for number in range(500):
        stream.write(f"{number:9}\n")
    assert (stream.dropped, losses) == (400, [1])
    assert not stream.drain(0)
    wait_for(lambda: describe_loss(400) in log.read())
    assert [int(line) for line in log.read().splitlines()[:-1]] == list(range(100))


def test_lines_for_a_reader_that_has_gone_are_counted():
    reading, writing = os.pipe()
    os.close(reading)
    stream = LogStream(writing)
    stream.write("one\ntwo\n")
    assert stream.drain(60)
    assert stream.dropped == 2
    os.close(writing)


def test_child_ends_while_the_log_stalls_and_its_lines_follow(log):
    log.stall()
    stream = LogStream(log.fd)
    program = "import sys; print('last words', file=sys.stderr); raise Exception('x\\n' * 10**5)"
    subprocess.run([sys.executable, "-c", program], stderr=stream.fileno(), timeout=60, check=False)
    wait_for(lambda: "last words" in log.read())
    # The stream's threads outlive the test. They must have nothing left for a reused descriptor.
    os.set_blocking(stream.fileno(), True)
    os.write(stream.fileno(), b"\nthe end\n")
    wait_for(lambda: "the end" in log.read() and stream.drain(0))
