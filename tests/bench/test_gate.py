"""Jobs whose requests are added up have run at the same time."""

from __future__ import annotations

from pathlib import Path

from bench.scale.gate import run_together


def test_no_job_writes_before_the_last_one_is_there(tmp_path: Path) -> None:
    image = tmp_path / "image"
    image.write_bytes(bytes(8192))
    command = [
        *("fio", "--thread", f"--filename={image}", "--rw=write", "--size=4k"),
        *("--buffer_pattern=0x78", "--name=early", "--name=late", "--offset=4k", "--startdelay=1"),
    ]
    seen: list[bytes] = []
    run_together(command, 2, 60.0, lambda: seen.append(image.read_bytes()))
    assert seen == [bytes(8192)]
    assert image.read_bytes() == b"x" * 8192
