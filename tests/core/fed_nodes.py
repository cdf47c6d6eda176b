"""A node that is fed a peer's frames by hand, and what it says and does then."""

from __future__ import annotations

from repl.core.wire import Type
from tests.core.every_phase import at
from tests.core.pair_of_cores import BLOCK, Node, data


def secondary() -> Node:
    return at("established-secondary")


def generation_of(node: Node) -> int:
    return node.volume.record.generation.id


def feed_write(node: Node, seq: int, offset: int, payload: bytes = data(1)) -> None:
    node.feed(Type.WRITE, seq, offset, len(payload), generation_of(node), 0, payload)


def acks(node: Node) -> list[tuple[int, int]]:
    """(applied, durable) of every ACK that the node sent."""
    return [(header.seq, header.offset) for header in node.sent if header.type is Type.ACK]


def run_alone(node: Node) -> None:
    """Let only this node move: its peer did not send what a test feeds, and would object."""
    while node.step():
        pass


def said(node: Node) -> list[Type]:
    """Types of the frames that the node sent since its last hello."""
    types = [header.type for header in node.sent]
    last = max(place for place, kind in enumerate(types) if kind is Type.HELLO)
    return types[last:]


def applied(node: Node) -> list[object]:
    return [detail for what, detail in node.events if what.startswith("apply")]


def feed_writes(node: Node, *writes: tuple[int, int]) -> None:
    """Hand (number, offset) over in one go, as a wake-up brings them."""
    generation = generation_of(node)
    node.begin_turn().peer_frames(
        node.peer_name,
        [(Type.WRITE, seq, offset, BLOCK, generation, 0, data(seq)) for seq, offset in writes],
    )
