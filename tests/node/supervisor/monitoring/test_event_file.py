"""Events on disk: read back after any kind of end, bounded, and never in anybody's way."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest

from repl.node.supervisor.monitoring.event_log import (
    FILE_NAME,
    OLDER_NAME,
    SKIPPED_NUMBERS,
    WAITING_MAX,
    EventFile,
)
from tests.support.blocking_file import blocking


def event(number: int, code: str = "PEER_SLOW", **fields: Any) -> dict[str, Any]:
    return {
        "number": number,
        "time_s": 1.5,
        "volume": "r0",
        "code": code,
        "severity": "warning",
        "text": f"event {number}",
        "fields": fields,
    }


def stored(folder: Path, *events: dict[str, Any], lost: int = 0, **options: Any) -> None:
    async def scenario() -> None:
        file = EventFile(str(folder), **options)
        file.start()
        for one in events:
            file.keep(one)
        await file.close()
        assert file.lost == lost

    asyncio.run(scenario())


def loaded(folder: Path, events_max: int) -> tuple[list[dict[str, Any]], int]:
    return asyncio.run(EventFile(str(folder)).load(events_max))


def test_nothing_is_stored_at_first(tmp_path: Path) -> None:
    assert loaded(tmp_path, 10) == ([], 0)


def test_what_was_stored_is_read_back_in_order(tmp_path: Path) -> None:
    stored(tmp_path, event(1), event(2, peer="beta"), event(3, "DAEMON_STOPPED"))
    assert loaded(tmp_path, 10) == (
        [event(1), event(2, peer="beta"), event(3, "DAEMON_STOPPED")],
        3,
    )


def test_after_an_unclean_stop_no_number_is_given_twice(tmp_path: Path) -> None:
    stored(tmp_path, event(1), event(2))
    _, last = loaded(tmp_path, 10)
    assert last == 2 + SKIPPED_NUMBERS


def test_only_the_newest_are_read_back(tmp_path: Path) -> None:
    stored(tmp_path, *(event(number) for number in range(1, 31)))
    events, _ = loaded(tmp_path, 10)
    assert [one["number"] for one in events] == list(range(21, 31))


@pytest.mark.parametrize(
    "tail",
    [
        b'{"number": 3, "time_s": 1.5, "vol',
        b"\x00" * 4096,
        b"\xff\xfe\xfd\n",
        b"[]\n3\nnull\n",
        b'{"number": 3}\n',
        json.dumps(event(3) | {"code": "FROM_THE_FUTURE"}).encode() + b"\n",
        json.dumps(event(3) | {"number": True}).encode() + b"\n",
        json.dumps(event(2)).encode() + b"\n",
        json.dumps(event(1 << 70)).encode() + b"\n",
    ],
)
def test_a_torn_or_strange_line_is_passed_over_and_written_behind(
    tmp_path: Path, tail: bytes
) -> None:
    stored(tmp_path, event(1), event(2))
    with (tmp_path / FILE_NAME).open("ab") as file:
        file.write(tail)
    assert [one["number"] for one in loaded(tmp_path, 10)[0]] == [1, 2]
    stored(tmp_path, event(2000))
    assert [one["number"] for one in loaded(tmp_path, 10)[0]] == [1, 2, 2000]


def test_files_stay_bounded_and_the_older_one_is_read_too(tmp_path: Path) -> None:
    for number in range(1, 101):
        stored(tmp_path, event(number), file_bytes_max=2000)
    sizes = [(tmp_path / name).stat().st_size for name in (FILE_NAME, OLDER_NAME)]
    assert max(sizes) < 2500
    events, _ = loaded(tmp_path, 1000)
    numbers = [one["number"] for one in events]
    assert numbers == list(range(numbers[0], 101)) and len(numbers) > 10


def test_a_disk_that_fails_costs_events_and_nothing_else(tmp_path: Path) -> None:
    stored(tmp_path / "missing", event(1), lost=1)


def test_a_file_that_blocks_costs_events_and_delays_neither_the_loop_nor_its_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("repl.node.supervisor.monitoring.event_log.CLOSE_TIMEOUT_S", 0.01)
    (tmp_path / FILE_NAME).touch()

    async def scenario() -> None:
        file = EventFile(str(tmp_path))
        file.start()
        file.keep(event(1))
        while not is_awaited():
            await asyncio.sleep(0.01)
        for number in range(2, WAITING_MAX + 12):
            file.keep(event(number))
        await file.close()
        assert file.lost == 10 and is_awaited()

    with blocking(tmp_path / FILE_NAME) as is_awaited:
        asyncio.run(scenario())
