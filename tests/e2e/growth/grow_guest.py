"""Runs in the emulated machine: the monitor's part of a grow, on a kernel nbd device.

`ADDRESS` attaches r0, prints the device and goes on in the background. `SIZE` asks it to grow.
"""

import asyncio
import json
import os
import socket
import sys
from pathlib import Path

from repl.attach.drivers.kernel import KernelDriver
from repl.attach.host.host import Host
from repl.attach.monitor.growth import DeviceGrowth

SOCKET = "/run/grow.sock"


async def monitor(address):
    driver = KernelDriver()
    device = driver.attach(address, "r0")

    async def enlarge(size_bytes):
        driver.enlarge(device, size_bytes)

    server = await DeviceGrowth("r0", device, Host(), enlarge, lambda: "").serve(Path(SOCKET))
    print(device, flush=True)
    for descriptor in (1, 2):
        os.dup2(os.open("/dev/console", os.O_WRONLY), descriptor)
    await server.serve_forever()


def ask(size_bytes):
    with socket.socket(socket.AF_UNIX) as channel:
        channel.connect(SOCKET)
        channel.sendall(json.dumps({"size_bytes": size_bytes}).encode() + b"\n")
        print(channel.makefile().readline())


if __name__ == "__main__":
    if sys.argv[1].isdigit():
        ask(int(sys.argv[1]))
    elif os.fork() == 0:
        asyncio.run(monitor(sys.argv[1]))
