"""A link that carries a handshake but no write, as behind a switch that drops large packets."""

import pytest

from repl.core.model.states import Phase
from repl.core.model.timeouts import Timeouts
from repl.link import causes
from tests.core.pair_of_cores import data, established_pair

STEP_S = 0.1


@pytest.mark.parametrize("stalled_s", [0.0, 2.0, 4.9])
def test_write_waits_as_long_as_for_a_dead_peer_however_its_connection_ends(stalled_s):
    pair, timeouts = established_pair(), Timeouts()
    pair.beta.hold_incoming = True
    begun_s = pair.alpha.volume.now
    op = pair.alpha.write(0, data(1))
    pair.run()
    pair.advance(stalled_s, step_s=STEP_S)
    pair.cut()
    pair.beta.hold_incoming = False
    pair.connect()
    while pair.alpha.peer_state.phase is not Phase.SOURCE_STARTING:
        pair.alpha.step()
        pair.beta.step()
    pair.beta.hold_commits = True
    while op not in pair.alpha.replies:
        pair.advance(STEP_S, step_s=STEP_S)
    documented_s = timeouts.peer_timeout_s + timeouts.reconnect_grace_s
    assert pair.alpha.volume.now - begun_s == pytest.approx(documented_s, abs=3 * STEP_S)
    assert pair.alpha.metadata.record.alone


@pytest.mark.parametrize(
    ("outstanding", "is_stalled", "code"),
    [
        ("received_s", False, "LINK_SILENT"),
        ("unapplied_since_s", True, "LINK_SILENT"),
        ("unapplied_since_s", False, "LINK_PEER_SLOW"),
        ("unsynced_since_s", False, "LINK_PEER_SLOW"),
    ],
)
def test_timeout_is_blamed_on_the_disk_only_while_packets_arrive(outstanding, is_stalled, code):
    volume = established_pair().alpha.volume
    setattr(volume.state.peers["beta"].live, outstanding, volume.now - 100)
    volume.tick()
    ((_, reason, ending),) = volume.take().drop
    assert causes.of_end(ending, reason, None, is_stalled=is_stalled).code == code
