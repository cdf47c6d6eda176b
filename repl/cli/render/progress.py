"""Progress bars."""

from __future__ import annotations

import math

BAR_CELLS = 30
_EIGHTHS = " ▏▎▍▌▋▊▉"


def bar(share_percent: float, unicode: bool) -> str:
    """Return a bar of BAR_CELLS cells; the last cell is full only at 100 %."""
    eighths = math.floor(share_percent / 100 * BAR_CELLS * 8)
    full, part = divmod(max(0, min(eighths, BAR_CELLS * 8)), 8)
    if not unicode:
        return "[" + "#" * full + "-" * (BAR_CELLS - full) + "]"
    partial = _EIGHTHS[part] if part else ""
    return "█" * full + partial + "─" * (BAR_CELLS - full - len(partial))
