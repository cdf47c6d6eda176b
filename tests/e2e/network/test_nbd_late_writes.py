"""A write that the network delivers late never lands on the data of a newer writer.

Each test runs `repld` or `python -m nbdserver` in a network namespace, where nft drops packets.
"""

import contextlib
import os
import socket
import subprocess
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import pytest

from nbdserver import protocol as nbd
from nbdserver.net.tcp_progress import progress_of
from tests.nbdserver.own_network import dropping, own_network
from tests.nbdserver.raw_client import RawClient, disc, go, request, write
from tests.nbdserver.serving import ServerProcess
from tests.nbdserver.tls_client import client_context, start_tls
from tests.support import libnbd
from tests.support.attached import BY_FUSE, attaching_pair, mount_point
from tests.support.certificates import make_certificates, make_client, server_folder
from tests.support.daemon import MIB, Node, VolumeSpec, wait_for

W0, W1, W2 = (bytes([number]) * 4096 for number in (10, 11, 12))
slow = pytest.mark.slow


@dataclass
class Target:
    port: int
    unix: Path
    tls: object

    def connect(self, over="tcp"):
        """Return a client in transmission; `wire` is its socket below TLS."""
        client = RawClient.to_unix(self.unix) if over == "unix" else RawClient.to_tcp(self.port)
        wire = client.greet().sock
        if self.tls and over == "tcp":
            client = start_tls(client, self.tls)
        client.send(go())
        while (reply := client.option_reply()).type != nbd.Reply.ACK:
            assert reply.type == nbd.Reply.INFO, reply
        client.wire = wire
        return client

    def has_connection(self, client_port):
        """Whether the server's kernel still has its end of that client's connection open."""
        ports = f"sport = :{self.port} and dport = :{client_port}"
        states = ["state", "established", "state", "close-wait"]
        return bool(subprocess.check_output(["ss", "-Htn", *states, ports]))

    def block(self):
        with self.connect("unix") as client:
            return client.ask_read(0, 4096)

    @property
    def uri(self):
        return f"nbd://127.0.0.1:{self.port}/"


@contextlib.contextmanager
def serving(program, writers=None):
    """Yield a `Target`; `program` is repld or nbdserver, with "-tls" behind it for TLS."""
    with tempfile.TemporaryDirectory(prefix="repl-") as name, own_network():
        folder, tls, certificates = Path(name), None, None
        if program.endswith("-tls"):
            certificates = make_certificates(folder / "tls", "alpha")
            tls = client_context(certificates / "ca.crt", make_client(certificates, "ann"))
        if program.startswith("nbdserver"):
            options = ["--limit=leave_s=1", *([f"--writers={writers}"] if writers else [])]
            if tls:
                files = server_folder(certificates, "alpha")
                options += ["--tls=required", f"--tls-certificates={files}"]
            (folder / "disk").touch()
            os.truncate(folder / "disk", 16 * MIB)
            with ServerProcess(folder / "disk", folder, *options) as server:
                yield Target(server.port, server.socket, tls)
            assert "Traceback" not in "".join(server.log), server.log
            return
        volume = VolumeSpec("r0", 16 * MIB, (f'writers = "{writers}"',) if writers else ())
        node = Node("alpha", folder / "alpha", (volume,), tls_folder=certificates)
        node.nbd_options = (*(['tls = "required"'] if tls else []), "limits.leave_s = 1")
        try:
            node.start()
            node.wait_volume(lambda v: v["promotable"]["ok"], "may be promoted")
            node.promote()
            yield Target(node.nbd_port, node.nbd_socket, tls)
            assert "Traceback" not in node.log_text()
        finally:
            print(node.log_tail())
            assert node.clean_up() == []


#: What is dropped of the connection from PORT. Keepalives and their answers are below 100 bytes.
FAULTS = {
    "both ways": ("tcp sport PORT", "tcp dport PORT"),
    "to the server": ("tcp sport PORT",),
    "to the client": ("tcp dport PORT",),
    "large packets": ("tcp sport PORT meta length > 100",),
}


@dataclass
class Case:
    fault: str = "both ways"
    #: What the old connection did before the fault: "nothing", "wrote", "idled" or "half a write".
    before: str = "nothing"
    #: How its client ends it: "close", "disc", "shutdown" (for sending only) or "nothing".
    end: str = "close"
    late: bytes = write(0, W1)
    new_over: str = "tcp"


CASES = {
    "unused": Case(),
    "used": Case(before="wrote"),
    "keepalives-pass": Case("large packets", "idled"),
    "idle": Case(before="idled"),
    "half-a-write": Case(before="half a write"),
    "to-the-server": Case("to the server", "wrote"),
    "to-the-client": Case("to the client", "wrote"),
    "new-on-unix": Case(new_over="unix"),
    "disc": Case(end="disc"),
    "shutdown": Case(end="shutdown"),
    "never-closed": Case(before="wrote", end="nothing"),
    "zeroing": Case(late=request(nbd.NBD_CMD_WRITE_ZEROES, 0, 4096)),
    "trim": Case(late=request(nbd.NBD_CMD_TRIM, 0, 4096)),
}
QUICK = {
    "nbdserver": ("used", "shutdown"),
    "nbdserver-tls": ("keepalives-pass",),
    "repld": ("unused",),
}
#: The programs share this code, so that only nbdserver meets every case.
EVERYWHERE = ("unused", "used", "keepalives-pass", "new-on-unix")


def assert_late_write_is_dropped(target, case):
    with contextlib.ExitStack() as clients:
        old = clients.enter_context(target.connect())
        port, late = old.wire.getsockname()[1], case.late
        if case.before != "nothing":
            assert old.ask(write(0, W0)) == 0
        if case.before == "half a write":
            old.send(late[:1000])
            late = late[1000:]
        if case.before == "idled":
            wait_for(lambda: progress_of(old.wire).unheard_s > 1.1)
        with dropping(*(match.replace("PORT", str(port)) for match in FAULTS[case.fault])):
            old.send(late + (disc() if case.end == "disc" else b""))
            if case.end == "shutdown":
                old.wire.shutdown(socket.SHUT_WR)
            elif case.end != "nothing":
                old.close()
            new = clients.enter_context(target.connect(case.new_over))
            assert new.ask(write(0, W1)) == 0
            assert new.ask(write(0, W2)) == 0
        wait_for(
            lambda: not target.has_connection(port) or new.ask_read(0, 4096) != W2,
            what="the old connection ends",
        )
        assert target.block() == W2


def slow_cases(program):
    names = CASES if program == "nbdserver" else EVERYWHERE
    return [name for name in names if name not in QUICK.get(program, ())]


@pytest.mark.covers("nbd/late-write")
@pytest.mark.parametrize(
    ("program", "cases"),
    [
        *(pytest.param(program, cases, id=program) for program, cases in QUICK.items()),
        *(
            pytest.param(program, slow_cases(program), id=f"{program}-others", marks=slow)
            for program in ("nbdserver", "nbdserver-tls", "repld", "repld-tls")
        ),
    ],
)
def test_late_write_of_an_abandoned_connection_is_dropped(program, cases):
    with serving(program) as target:
        for case in cases:
            print("case:", case)
            assert_late_write_is_dropped(target, CASES[case])


@pytest.mark.covers("nbd/live-client")
@slow
@pytest.mark.parametrize("program", ["nbdserver", "repld-tls"])
def test_idle_client_outlives_new_writers_and_goes_on_writing(program):
    with serving(program) as target, target.connect() as idle, target.connect() as unused:
        assert idle.ask(write(0, W0)) == 0
        for _ in range(2):
            with target.connect() as new:
                assert new.ask(write(0, W1)) == 0
        # Longer than a silent client is given.
        time.sleep(3)
        for client in (idle, unused):
            assert client.ask(write(0, W2)) == 0
            assert client.ask_read(0, 4096) == W2


@pytest.mark.covers("nbd/live-client")
def test_connections_opened_together_do_not_wait_for_keepalives():
    """The first connection gets no keepalive, so that a wait for it would end in its reset."""
    with serving("nbdserver") as target, contextlib.ExitStack() as stack:
        first, *others = (stack.enter_context(target.connect()) for _ in range(4))
        # 52 bytes are the headers of a segment without data.
        with dropping(f"tcp dport {first.wire.getsockname()[1]} meta length <= 52"):
            assert first.ask(write(0, W0)) == 0
            for client in others:
                client.send(write(0, W1))
            assert [client.reply()[0] for client in others] == [0, 0, 0]
        assert first.ask(write(0, W2)) == 0


@pytest.mark.covers("nbd/one-writer")
@pytest.mark.parametrize("program", ["repld", pytest.param("nbdserver-tls", marks=slow)])
def test_one_writer_evicts_the_last_and_readers_evict_nobody(program):
    with serving(program, "one") as target:
        probe = libnbd.load().NBD()
        with target.connect() as older, target.connect() as first:
            assert first.ask(write(0, W0)) == 0
            probe.connect_unix(str(target.unix))
            assert not probe.can_multi_conn()
            assert probe.pread(4096, 0) == W0
            probe.flush()
            probe.shutdown()
            assert first.ask(write(0, W1)) == 0
            with target.connect("unix") as second:
                assert second.ask(write(0, W2)) == 0
            assert older.ask_read(0, 4096) == W2
            for evicted in (first, older):
                with pytest.raises(ConnectionError):
                    evicted.ask(write(0, W1))
        assert target.block() == W2
        # No probe could tell this connection from a live one.
        assert_late_write_is_dropped(target, Case("large packets", end="nothing"))


@slow
def test_mount_with_one_writer_is_evicted_by_no_zero_check_and_no_nbdinfo():
    with attaching_pair() as pair:
        for node in pair.nodes:
            node.volumes = (VolumeSpec("r0", 96 * MIB, ('writers = "one"',)),)
            node.write_config()
        pair.start_in_sync(primary=pair.alpha)
        node, point = pair.alpha, mount_point(pair.alpha)
        node.ctl_ok("mount", "r0", str(point), "--mkfs", "ext4", *BY_FUSE)
        shown = subprocess.check_output(["nbdinfo", node.uri()], text=True)
        assert "can_multi_conn: false" in shown
        (point / "file").write_bytes(W1)
        node.ctl_ok("umount", str(point))
        assert node.volume()["nbd"]["abandoned"] == 0
