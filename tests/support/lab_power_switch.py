"""The power switch through which Pacemaker fences the lab's machines.

It listens on a Unix socket outside the machines, so no network fault reaches it.
"""

import contextlib
import socketserver
import threading
import time


class PowerSwitch(socketserver.UnixStreamServer):
    """Answers `lab_fence_agent`. A fenced machine stays off until the test boots it."""

    def __init__(self, path, power_off):
        super().__init__(str(path), _Request)
        self.path, self.power_off = path, power_off
        #: A dead switch hangs up on every request.
        self.is_dead = False
        #: The names of the machines that were fenced, and of those that a dead switch spared.
        self.fenced, self.spared = [], []
        #: The `time.monotonic` of the last fencing.
        self.fenced_s = 0.0

    @contextlib.contextmanager
    def serving(self):
        thread = threading.Thread(target=self.serve_forever, args=(0.05,))
        thread.start()
        try:
            yield self
        finally:
            self.shutdown()
            thread.join()
            self.server_close()


class _Request(socketserver.StreamRequestHandler):
    timeout = 10.0

    def handle(self):
        switch = self.server
        # The machine that asks may lose its power at any moment.
        with contextlib.suppress(ConnectionError, TimeoutError):
            action, _, name = self.rfile.readline().decode().strip().partition(" ")
            if action in ("off", "reboot"):
                if switch.is_dead:
                    switch.spared.append(name)
                    return
                switch.power_off(name)
                switch.fenced_s = time.monotonic()
                switch.fenced.append(name)
            if not switch.is_dead:
                self.wfile.write(b"done\n")
