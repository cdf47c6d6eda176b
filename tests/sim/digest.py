"""Print one digest per seed, to prove that two versions of the core behave alike.

    python -m tests.sim.digest 1..200              without the wording of messages
    python -m tests.sim.digest 1..200 --wording    with it
    python -m tests.sim.digest 17 --lines          the lines behind the digest, to find a difference

Run it in both trees and compare the outputs. A digest covers every outbox of both nodes with its
time: commits, frames, disk jobs, replies, event codes and the codes of command results.

Some control frames carry a sentence. The simulated link transports bytes, so a sentence of another
length can change the course of a seed, even without `--wording`.
"""

from __future__ import annotations

import argparse
import dataclasses
import enum
import hashlib
import json
from unittest import mock

from repl.core.model.outbox import Outbox
from repl.messages.events import Note
from tests.sim.jobs import apply_fields, disk_fields, send_fields
from tests.sim.node import Node
from tests.sim.scenario import run_seed

#: Fields of records, results, events and control frames that hold a sentence.
WORDING = frozenset(
    {"permit", "reason", "sentence", "next", "next_steps", "advice", "text", "fields"}
)


def plain(value: object, wording: bool) -> object:
    """Return the value without the names of its classes and fields, which may be renamed."""
    if isinstance(value, enum.Enum):
        return value.value
    if value is None or isinstance(value, int | float | str):
        return value
    if isinstance(value, bytes | bytearray):
        if value[:2] == b'{"' and value[-1:] == b"}":
            return plain(json.loads(value), wording)
        return hashlib.sha256(value).hexdigest()[:8]
    if isinstance(value, dict):
        return {k: plain(v, wording) for k, v in value.items() if wording or k not in WORDING}
    if isinstance(value, Note):
        return plain(value._asdict(), wording)
    if isinstance(value, list | tuple):
        return [plain(item, wording) for item in value]
    if dataclasses.is_dataclass(value) and type(value).__module__.startswith("repl."):
        names = [field.name for field in dataclasses.fields(value)]
        return [plain(getattr(value, n), wording) for n in names if wording or n not in WORDING]
    return "op"  # a request of the simulated client


def effects(box: Outbox, wording: bool) -> list[object]:
    """Return everything that the outbox asks for."""
    send = {peer: [*map(send_fields, jobs)] for peer, jobs in box.send.items()}
    disk, apply = [*map(disk_fields, box.disk)], [*map(apply_fields, box.apply)]
    io = [box.commit, send, disk, apply, box.copies, box.sync]
    clients = [len(box.replies), len(box.reads), len(box.forget), box.abandon_clients]
    dropped = box.drop if wording else [peer for peer, *_ in box.drop]
    rare = [box.keep, box.growth, box.probe, box.resized, box.cut_device_off, box.closed]
    return [plain(each, wording) for each in (io, clients, dropped, box.answers, box.notes, rare)]


def trace_of(seed: int, wording: bool = False) -> list[str]:
    """Run a seed. Return a line for each outbox, and a last one for the outcome."""
    lines = []
    carry_out = Node._carry_out

    def record(node: Node, box: Outbox) -> None:
        lines.append(
            f"{node.world.clock.now_s!r} {node.name} {box.changed} {effects(box, wording)}"
        )
        carry_out(node, box)

    with mock.patch.object(Node, "_carry_out", record):
        outcome = run_seed(seed)
    return [*lines, f"{outcome.acked_writes} writes, {outcome.turns} turns, {outcome.rule or 'ok'}"]


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.sim.digest",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("seeds", help="N, or A..B (B included)")
    parser.add_argument("--wording", action="store_true", help="include the messages' wording")
    parser.add_argument("--lines", action="store_true", help="print the trace, not its digest")
    arguments = parser.parse_args()
    first, _, last = arguments.seeds.partition("..")
    if not first.isdecimal() or not (last or first).isdecimal():
        parser.error("the seeds are N or A..B")
    for seed in range(int(first), int(last or first) + 1):
        trace = trace_of(seed, arguments.wording)
        text = "\n".join(trace)
        digest = hashlib.sha256(text.encode()).hexdigest()[:32]
        print(text if arguments.lines else f"{seed} {digest} {trace[-1]}", flush=True)


if __name__ == "__main__":
    main()
