"""A real `repl-csi` beside a node, and the calls that an orchestrator makes."""

import contextlib
import re
import subprocess
import sys
from pathlib import Path

import grpc

from repl.csi import protocol
from repl.system.spawn import own_environment
from tests.support.daemon import wait_for
from tests.support.patience import PATIENCE

DEADLINE_S = 120 * PATIENCE
ONE_NODE = {"mode": protocol.Mode.WRITER}
EXT4 = {"mount": {}, "access_mode": ONE_NODE}
XFS = {"mount": {"fs_type": "xfs"}, "access_mode": ONE_NODE}
BLOCK = {"block": {}, "access_mode": ONE_NODE}


class Driver:
    """`driver.CreateVolume(name=...)` makes that call, and returns its response."""

    def __init__(self, control, endpoint, *options, prefix=()):
        self.endpoint = Path(endpoint)
        self.log_path = Path(control).with_name("csi.log")
        self._command = [*prefix, sys.executable, "-P", "-m", "repl.csi.main", *options]
        self._command += ["--endpoint", f"unix://{endpoint}", "--socket", str(control)]
        self.process = None

    def start(self):
        with self.log_path.open("ab") as log:
            self.process = subprocess.Popen(self._command, stderr=log, env=own_environment())
        wait_for(lambda: self.status("Probe") == "OK", what="the driver answers")

    def kill(self):
        self.process.kill()
        self.process.wait()

    def __getattr__(self, method):
        (service,) = (name for name, all_ in protocol.SERVICES.items() if method in all_.split())
        request, response = protocol.classes_of(method)

        def call(**fields):
            with grpc.insecure_channel(
                f"unix:{self.endpoint}", [("grpc.use_local_subchannel_pool", 1)]
            ) as channel:
                path = f"/{protocol.PACKAGE}.{service}/{method}"
                stub = channel.unary_unary(path, request.SerializeToString, response.FromString)
                return stub(request(**fields), timeout=DEADLINE_S)

        return call

    def status(self, method, **fields):
        """Make a call, and return the name of its status code."""
        try:
            getattr(self, method)(**fields)
        except grpc.RpcError as error:
            return error.code().name
        return "OK"

    def until_done(self, method, **fields):
        """Repeat a call until it succeeds, as a sidecar does."""

        def attempt():
            try:
                return [getattr(self, method)(**fields)]
            except grpc.RpcError as error:
                raise AssertionError(f"{error.code().name}: {error.details()}") from None

        return wait_for(attempt, DEADLINE_S, method)[0]


@contextlib.contextmanager
def running(driver):
    """Run a driver. No call may end in an exception that it does not expect."""
    try:
        driver.start()
        yield driver
    except BaseException:
        print(driver.log_path.read_text())
        raise
    finally:
        driver.kill()
    assert not re.search("Traceback.*", log := driver.log_path.read_text()), log


def driver_on(node):
    return running(Driver(node.control, node.folder / "csi.sock"))


class Use:
    """What the orchestrator does for one pod. It makes each call twice."""

    def __init__(self, node, driver, capability, volume="r0"):
        self.driver, self.target = driver, node.folder / f"pod of {volume}"
        self.node = {"volume_id": volume, "node_id": node.name}
        self.staged = {"volume_id": volume, "staging_target_path": str(node.folder / f"{volume}.s")}
        self.published = {"volume_id": volume, "target_path": str(self.target)}
        self.path = {"volume_id": volume, "volume_path": str(self.target)}
        self.how = {"volume_capability": capability}

    def begin(self):
        self.driver.until_done("ControllerPublishVolume", **self.node, **self.how)
        for _ in range(2):
            self.driver.until_done("NodeStageVolume", **self.staged, **self.how)
            self.driver.NodePublishVolume(**self.staged | self.published, **self.how)
        return self

    def end(self):
        for _ in range(2):
            self.driver.NodeUnpublishVolume(**self.published)
            self.driver.until_done("NodeUnstageVolume", **self.staged)
            self.driver.until_done("ControllerUnpublishVolume", **self.node)
        assert not self.target.exists()
