"""A stand-in for the `ServedVolume` on which a command's handler works."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any


def served_by(engine: Any) -> Any:
    """Return an open volume whose data path is `engine`."""
    engine.files = SimpleNamespace(warnings=[])
    return SimpleNamespace(
        name=engine.volume.name,
        node=engine.volume.node,
        is_open=True,
        require_open=lambda: engine,
        reopen=lambda **_how: None,
        forwarding=None,
        client_names=list,
        cut_by="",
        demotions=0,
        jobs={},
        emit=lambda *_event, **_fields: None,
        status=dict,
    )
