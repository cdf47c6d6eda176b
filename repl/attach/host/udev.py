"""The udev rule that keeps the host away from a hidden device, and the mark that it looks for."""

from __future__ import annotations

from pathlib import Path
from typing import Final

RULE_NAME: Final = "59-repl-hidden-devices.rules"
#: A hidden device has this before its name, in the nbd driver's `backend` or the loop's file name.
HIDDEN_PREFIX: Final = "repl-hidden-"
CONTROL_SOCKET: Final = Path("/run/udev/control")
RULE_PREFIXES: Final = ("/etc", "/run", "/usr/local/lib", "/usr/lib", "/lib")


def lacks_rule() -> bool:
    """Return whether udev runs here without the rule, and so treats a hidden device as any disk."""
    has_rule = any(Path(prefix, "udev/rules.d", RULE_NAME).exists() for prefix in RULE_PREFIXES)
    return CONTROL_SOCKET.exists() and not has_rule
