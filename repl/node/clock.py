"""The clock that volumes use.

The clock is CLOCK_BOOTTIME, which keeps running during a suspend. A suspend must count as a process
pause, because the peers carry on meanwhile. On Linux, `time.monotonic` would hide it.

No clock here detects the pause of a virtual machine whose hypervisor also stops the guest's clocks
(kvm-clock under QEMU).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from nbdserver.linux.calls import boot_time_s

#: Returns the seconds since boot. The value never decreases.
volume_now_s: Final[Callable[[], float]] = boot_time_s
