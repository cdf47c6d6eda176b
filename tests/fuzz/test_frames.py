"""The fuzzer's parser and the product agree on every frame type, without waiting for chance."""

from __future__ import annotations

import pytest

from tests.fuzz import frames, peer_stream
from tests.fuzz.inputs import CHOICE_BYTES


@pytest.mark.parametrize("payload", [b"", b"x"], ids=["bare", "with-payload"])
def test_parser_and_product_accept_the_same_frame_types(payload: bytes) -> None:
    for kind in range(256):
        frame = frames.repair(b"RF\1" + bytes([kind]) + bytes(44) + payload)
        try:
            peer_stream.run(bytes(CHOICE_BYTES) + frame)
        except Exception as error:
            error.add_note(f"frame type {kind}")
            raise
