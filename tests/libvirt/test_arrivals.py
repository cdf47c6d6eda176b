"""Only the start that belongs to an announced migration counts as one."""

import pytest

from repl.libvirt import arrivals as module
from repl.libvirt.arrivals import Arrivals
from repl.libvirt.domain import read_domain, with_token
from repl.messages.errors import ReplError
from tests.libvirt.domains import UUID, domain_xml

PLAIN = read_domain(domain_xml())


@pytest.fixture
def arrivals(tmp_path):
    return Arrivals(tmp_path, tmp_path)


def announced(arrivals):
    """Return the guest as `prepare` gets it after `migrate`."""
    return read_domain(with_token(domain_xml(), arrivals.announce(PLAIN)))


def test_announced_migration_counts_once(arrivals):
    guest = announced(arrivals)
    assert arrivals.take(guest)
    assert not arrivals.take(guest)


def test_migration_has_the_token_that_the_guest_had_on_its_source(arrivals):
    sent = with_token(domain_xml(), "theirs")
    guest = read_domain(with_token(sent, arrivals.announce(read_domain(sent))))
    assert arrivals.take(guest).source_token == "theirs"


def test_start_after_a_migration_that_failed_early_is_no_migration(arrivals):
    announced(arrivals)
    assert not arrivals.take(PLAIN)


def test_token_of_an_earlier_migration_does_not_count(arrivals):
    saved = announced(arrivals)
    announced(arrivals)
    assert not arrivals.take(saved)


@pytest.mark.parametrize("was_defined", [False, True])
def test_start_after_an_offline_migration_is_no_migration(arrivals, tmp_path, was_defined):
    if was_defined:
        (tmp_path / "web.xml").write_text("old")
    guest = announced(arrivals)
    (tmp_path / "web.xml.new").write_text("new")
    (tmp_path / "web.xml.new").rename(tmp_path / "web.xml")
    assert not arrivals.take(guest)


def test_old_note_does_not_count(arrivals, monkeypatch):
    guest = announced(arrivals)
    monkeypatch.setattr(module, "NOTE_LIFETIME_S", -1.0)
    assert not arrivals.take(guest)


@pytest.mark.parametrize("content", ["", "[]", "{}", '{"time_s": "now"}'])
def test_damaged_note_does_not_count(arrivals, tmp_path, content):
    guest = announced(arrivals)
    (tmp_path / "arriving" / UUID).write_text(content)
    assert not arrivals.take(guest)


def test_migration_is_refused_if_the_definitions_cannot_be_watched(tmp_path):
    with pytest.raises(ReplError):
        Arrivals(tmp_path, tmp_path / "missing/qemu").announce(PLAIN)
