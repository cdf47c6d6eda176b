"""The order in which a node takes another volume for its services. See docs/internals/groups.md."""

from __future__ import annotations

from typing import Protocol, TypeVar

T_co = TypeVar("T_co", covariant=True)


class MountSteps(Protocol[T_co]):
    """Each step raises ReplError if it fails."""

    async def flush_leader(self) -> None:
        """Succeed only while this node is the leader's primary."""

    async def take_hold(self) -> None:
        """Fence any other holder, and make a device. Write nothing to it."""

    async def mount_device(self) -> T_co:
        """Check and mount the filesystem on that very device. Never make another."""

    async def release_hold(self) -> None:
        """Remove the device, and end its hold unless another node has taken that."""


async def take_and_mount(steps: MountSteps[T_co]) -> T_co:
    """Mount a volume so that every later primary of the leader fences this node."""
    # Without this flush, a replaced primary would interrupt its successor at every attempt.
    await steps.flush_leader()
    await steps.take_hold()
    try:
        # The hold is older than this flush, and so older than the hold of any successor.
        await steps.flush_leader()
    except Exception:
        await steps.release_hold()
        raise
    return await steps.mount_device()
