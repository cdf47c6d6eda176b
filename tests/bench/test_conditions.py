"""The figures of everyday conditions, at a tiny scale."""

import pytest

from bench import fio
from bench.conditions import groups
from bench.conditions.sampling import Run
from bench.contenders import CONTENDERS, limit
from bench.fio import MIB
from bench.operations.figure import table
from tests.support.small_disk import needs_loop

QEMU_MISSING = CONTENDERS["mirror-unix"].missing()
MARKS = {"holder": needs_loop, "tls": pytest.mark.skipif(bool(QEMU_MISSING), reason=QEMU_MISSING)}


@pytest.mark.slow
@pytest.mark.skipif(bool(fio.missing()), reason="needs fio")
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=MARKS.get(name, ())) for name in groups.GROUPS]
)
def test_each_row_gets_a_ratio_beside_its_targets(tmp_path, name):
    group = groups.GROUPS[name]
    figures = group.measure(Run(tmp_path, rounds=1, sample_s=0.2, size_bytes=32 * MIB), group.rows)
    print(table(figures))
    rows = [figure for figure in figures if figure.aim]
    assert [figure.at_least for figure in rows] == [row.required for row in group.rows if row.aim]
    assert all(figure.samples[0] > 0 for figure in figures if figure.note)
    if name in ("holder", "tls") and not CONTENDERS[groups.ENCRYPTED].missing():
        assert sum("C baseline" in figure.name for figure in figures) == 2 * len(rows)


@pytest.mark.slow
@pytest.mark.skipif(bool(fio.missing()), reason="needs fio")
@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKS[name]) for name in MARKS])
def test_without_openssl_only_the_baseline_is_left_out(tmp_path, monkeypatch, capsys, name):
    monkeypatch.setattr(limit, "missing_openssl", lambda: "no OpenSSL")
    group = groups.GROUPS[name]
    run = Run(tmp_path, rounds=1, sample_s=0.2, size_bytes=32 * MIB)
    figures = group.measure(run, group.rows[:1])
    assert [figure.at_least for figure in figures if figure.note] == [group.rows[0].required]
    assert "no OpenSSL" in capsys.readouterr().out
