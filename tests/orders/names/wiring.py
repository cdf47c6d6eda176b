"""Stand-ins for what connects a program to the outside: the control socket, NBD and the store.

An image has one byte for each write of a run, which is set if the image has that write.
"""

import contextlib
import json
import math
import secrets
import signal
import time

from repl.api.client import Client
from repl.attach.client import extents
from repl.attach.client.connect import NoConnection
from repl.attach.client.export_image import ExportImage
from repl.backup import access
from repl.backup.restoring.apply import Writer
from repl.backup.store import store
from repl.backup.taking import run
from repl.messages.errors import DaemonUnreachable, ReplError, from_json
from repl.node.supervisor.backups import backups, keep_log, tracker
from tests.backup.scene import CHUNK_BYTES, Memory
from tests.orders.checks import Write
from tests.orders.names import programs

#: No write lies behind this offset.
DATA_BYTES = CHUNK_BYTES


def image_of(writes, offset, length):
    image = bytearray(length)
    for each in writes:
        if offset <= each.number < offset + length:
            image[each.number - offset] = 1
    return bytes(image)


def writes_in(image, offset=0):
    return frozenset(Write(offset + at, 0) for at, byte in enumerate(image) if byte)


def stand_ins(world):
    yield from _control_socket(world)
    yield from _nbd(world)
    yield from _store(world)
    yield from _process(world)


def _control_socket(world):
    def request(client, work):
        node = world.node_at(client.socket_path)
        if not node.is_up:
            raise DaemonUnreachable(f"No repld responds on {node.name}.")
        try:
            return json.loads(json.dumps(programs.wait_for(lambda: node.serve(work))))
        except ReplError as error:
            raise from_json(error.to_json()) from None

    def status(client):
        return request(client, lambda node: node.on_status())

    def volume(client, name, timeout_s=None):
        return request(client, lambda node: node.on_volume(name))

    def run_command(client, command, volume="", timeout_s=None):
        return request(client, lambda node: node.on_command(command, volume))

    yield Client, "status", status
    yield Client, "volume", volume
    yield Client, "run", run_command


def _nbd(world):
    def replica_at(address, export):
        replica = world.node_at(address).workers.get(export.partition("@")[0])
        if replica is None or replica.record is None:
            raise NoConnection(f"there is no export {export}")
        return replica

    def snapshot_at(address, export):
        snapshot = replica_at(address, export).area.snapshots.get(export.partition("@")[2])
        if snapshot is None:
            raise NoConnection(f"there is no export {export}")
        return snapshot

    def connect(image):
        snapshot = snapshot_at(image._address, image._name)
        if f"snapshot {snapshot.id}" not in image._descriptions:
            raise NoConnection(f"another snapshot has the name {image._name}")
        image.writes = snapshot.writes
        image.size_bytes = replica_at(image._address, image._name).settings.size_bytes

    def ranges(address, export, size_bytes, context, _mask, _skipped, _connect):
        """Report all data as changed, and as the real client does, all bytes after an error."""
        try:
            replica = replica_at(address, export)
            source = snapshot_at(address, export) if "@" in export else replica.file
        except NoConnection:
            yield 0, size_bytes
            return
        if source.writes or context != extents.BASE_ALLOCATION:
            yield 0, DATA_BYTES

    def open_writer(writer, address, export):
        writer.replica = replica_at(address, export)
        writer.restore = writer.replica.restoring
        if writer.restore is None:
            raise NoConnection("no restore is under way")
        writer.restore.ends_s = math.inf
        writer.written_bytes = 0

    def send_request(writer, offset, length, data):
        kept = {each for each in writer.restore.writes if not 0 <= each.number - offset < length}
        writer.restore.writes = kept | writes_in(data or b"", offset)

    def close_writer(writer):
        if writer.replica.restoring is writer.restore:
            writer.replica.restoring = None

    yield ExportImage, "_connect", connect
    yield ExportImage, "read", lambda image, offset, length: image_of(image.writes, offset, length)
    yield extents, "_extents", ranges
    yield Writer, "__init__", open_writer
    yield Writer, "_request", send_request
    yield Writer, "drain", lambda _writer: programs.sleep(0.05)
    yield Writer, "close", close_writer


def _store(world):
    def backend_at(location, _credentials_file):
        backend = Memory()
        backend.objects = world.backend.objects
        backend.location = location
        return backend

    yield access, "backend_at", backend_at
    yield store, "THREADS", 1


def _process(world):
    pass_time = time.sleep

    def sleep(seconds):
        (programs.sleep if programs.is_in_program() else pass_time)(seconds)

    yield time, "sleep", sleep
    yield secrets, "token_bytes", world.dice.randbytes
    yield run, "boot_time_s", time.monotonic
    for module in (backups, keep_log, tracker):
        yield module, "volume_now_s", time.monotonic
    # These would start a thread, and set a handler that only the main thread may set.
    yield run.Run, "_telling", lambda it: contextlib.nullcontext(it.progress)
    yield signal, "getsignal", lambda _number: signal.SIG_IGN
