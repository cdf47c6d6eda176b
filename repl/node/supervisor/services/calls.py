"""Call a service within a time limit."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from typing import Final

from repl.messages.errors import ReplError
from repl.node.supervisor.services.kinds.service import Service
from repl.node.supervisor.services.survivors import Presence

CHECK_TIMEOUT_S: Final = 10.0


async def presence_of(service: Service) -> Presence:
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S + service.settings.monitor_timeout_s):
            return await service.presence()
    except OSError:  # the timeout too
        return Presence.UNKNOWN


async def hides_user(service: Service) -> bool:
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S):
            return await service.hides_user()
    except OSError:  # the timeout too
        return False


async def is_stopped_in_vain(service: Service) -> bool:
    """Stop a program that counts as stopped, if it shows signs of life. Return whether it stays."""
    timeout_s = CHECK_TIMEOUT_S + 3 * service.settings.monitor_timeout_s
    with contextlib.suppress(OSError):  # the timeout too
        async with asyncio.timeout(timeout_s):
            if not await service.may_be_stray():
                return False
    # A stop that needs the volume fails, and that says nothing about the program.
    with contextlib.suppress(ReplError):
        await limited(service, "stop", service.stop(), service.settings.stop_timeout_s)
    with contextlib.suppress(OSError):
        async with asyncio.timeout(timeout_s):
            return await service.is_still_stray()
    return False


async def why_lost(service: Service) -> str:
    """Return why a started service no longer runs; "" if it does, or that cannot be found out."""
    try:
        async with asyncio.timeout(CHECK_TIMEOUT_S + service.settings.monitor_timeout_s):
            return await service.why_lost()
    except OSError:  # the timeout too
        return ""


async def close_quietly(service: Service) -> None:
    with contextlib.suppress(ReplError):
        await limited(service, "stop", service.close(), CHECK_TIMEOUT_S)


async def limited(service: Service, verb: str, step: Awaitable[None], timeout_s: float) -> None:
    """Run one step of a service. Raises ReplError, also at its time limit."""
    try:
        async with asyncio.timeout(timeout_s):
            await step
    except TimeoutError:
        why = f"it took longer than {timeout_s:g} s"
        raise service.failure(verb, why, f"find the cause, or raise {verb}_timeout_s") from None
    except OSError as error:
        raise service.failure(verb, error.strerror or str(error)) from None
