"""The clock that volumes use.

The clock is CLOCK_BOOTTIME, which keeps running during a suspend. A suspend must count as a process
pause, because the peers carry on meanwhile. On Linux, `time.monotonic` would hide it.

No clock here detects the pause of a virtual machine whose hypervisor also stops the guest's clocks
(kvm-clock under QEMU).
"""

from __future__ import annotations

import time


def volume_now_s() -> float:
    """Return the seconds since boot. The value never decreases."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)
