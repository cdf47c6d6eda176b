"""The daemon's log: structlog on top of the standard library's logging, written to stderr.

The format is either text, for terminals and the journal, or one JSON object per line. A record is
one sentence plus machine-readable fields. It always takes one line, because control characters are
escaped, in tracebacks too. Repeated messages are rate limited.

Logging must never fail or block the caller. The daemon's stderr is a `LogStream`, which drops the
lines that it cannot write.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, MutableMapping
from functools import partial
from typing import Any, Final, Literal, cast

import structlog

from repl.messages.sanitize import escaped_strings
from repl.system import log_stream

LogFormat = Literal["text", "json"]

#: A message is written at most once in this time. Its next line counts the suppressed repeats.
REPEAT_INTERVAL_S: Final = 5.0
#: The most keys that one limiter tracks. A flood of distinct keys only evicts the oldest counts.
REPEAT_KEYS_MAX: Final = 1024


def configure(log_format: LogFormat) -> None:
    """Send all log records, including those of libraries, to stderr in `log_format`."""
    renderer: Any
    if log_format == "json":
        renderer = structlog.processors.JSONRenderer()
    else:
        console = structlog.dev.ConsoleRenderer(colors=sys.stderr.isatty(), pad_event_to=0)
        renderer = partial(_render_text, console)
    shared: list[Any] = [
        structlog.stdlib.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        structlog.processors.format_exc_info,
    ]
    structlog.configure(
        processors=[*shared, structlog.stdlib.ProcessorFormatter.wrap_for_formatter],
        wrapper_class=structlog.stdlib.BoundLogger,
        logger_factory=structlog.stdlib.LoggerFactory(),
        cache_logger_on_first_use=False,
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=shared,
            processors=[
                structlog.stdlib.ProcessorFormatter.remove_processors_meta,
                _escape,
                renderer,
            ],
        )
    )
    # If stderr is broken (after a journald restart), logging would try to print tracebacks to it.
    logging.raiseExceptions = False
    logging.getLogger("nbdserver").addFilter(_RepeatFilter())
    logging.captureWarnings(True)
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.INFO)
    if (stream := log_stream.installed()) is not None:
        stream.on_recovery = _log_gap


def _log_gap(count: int) -> None:
    logger("node").warning(log_stream.describe_loss(count), dropped=count)


def _escape(_logger: Any, _method: str, record: MutableMapping[str, Any]) -> Any:
    """Escape all text, so that a client or peer cannot forge log lines or control the terminal."""
    return escaped_strings(dict(record))


def _render_text(
    console: structlog.dev.ConsoleRenderer, logger: Any, method: str, record: dict[str, Any]
) -> str:
    # The console renderer would give the field "exception" a line of its own.
    if "exception" in record:
        record["traceback"] = record.pop("exception")
    return console(logger, method, record)


def logger(part: str) -> structlog.stdlib.BoundLogger:
    """Return a logger whose records carry `part`, the name of the component."""
    return cast(structlog.stdlib.BoundLogger, structlog.get_logger("repl").bind(part=part))


def log_event(log: structlog.stdlib.BoundLogger, entry: dict[str, Any]) -> None:
    """Log an event, or a plain line if it has no code, with its level and fields."""
    write = {"warning": log.warning, "error": log.error}.get(entry.get("level", ""), log.info)
    fields = dict(entry.get("fields") or {})
    fields |= {key: entry[key] for key in ("code", "time_s") if entry.get(key)}
    write(str(entry.get("text", "")), **fields)


class RepeatLimit:
    """A per-key rate limit for log messages that may repeat a thousand times a second."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        #: key -> (time of its last line, messages suppressed since), ordered oldest line first.
        self._seen: dict[str, tuple[float, int]] = {}

    def admit(self, key: str) -> int | None:
        """Return None to suppress this message, else the number suppressed since the last one."""
        now = self._clock()
        last = self._seen.get(key)
        if last is not None and now - last[0] < REPEAT_INTERVAL_S:
            self._seen[key] = (last[0], last[1] + 1)
            return None
        self._seen.pop(key, None)
        self._seen[key] = (now, 0)
        if len(self._seen) > REPEAT_KEYS_MAX:
            del self._seen[next(iter(self._seen))]
        return last[1] if last is not None else 0

    def write(self, log: Callable[..., Any], key: str, text: str, **fields: Any) -> None:
        """Write `text` with `log` (such as `logger.warning`), unless `key` is rate limited."""
        suppressed = self.admit(key)
        if suppressed is None:
            return
        if suppressed:
            fields["repeated"] = suppressed
        log(text, **fields)


class _RepeatFilter(logging.Filter):
    """A rate limit for a library's repeated log records.

    By convention a record's first argument names the client. It is left out of the key, so the same
    message about different clients counts as a repeat.
    """

    def __init__(self) -> None:
        super().__init__()
        self._limit = RepeatLimit()

    def filter(self, record: logging.LogRecord) -> bool:
        rest = record.args[1:] if isinstance(record.args, tuple) else record.args
        return self._limit.admit(f"{record.msg} {rest}") is not None
