"""The choice of event loop for the server program and its TLS proxies."""

import asyncio


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a new uvloop loop, or a stock loop if uvloop is not installed."""
    try:
        from nbdserver.net.uv_loop import UvLoop
    except ImportError:
        return asyncio.new_event_loop()
    return UvLoop()
