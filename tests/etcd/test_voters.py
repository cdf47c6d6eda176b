"""Which blockers and events the watch derives from the voters' answers."""

import pytest
import uvloop

from repl.etcd.voters import FAILURES_UNTIL_DOWN, VoterWatch
from tests.etcd.mock_voters import MEMBERS, STATUS, http, mock_voters


def members(*ids, learner=None):
    return {"members": [{"ID": str(each), "isLearner": each == learner} for each in ids]}


async def poll(watch, voters, times=FAILURES_UNTIL_DOWN):
    for voter in voters * times:
        await watch.poll(voter.endpoint)
    return [blocker.code for blocker in watch.blockers()]


DOWN = {STATUS: b""}
NOSPACE = {STATUS: {"leader": "1", "errors": ["memberID:1 alarm:NOSPACE "]}}


@pytest.mark.parametrize(
    ("changes", "codes"),
    [
        ([{}, {}, {}], []),
        ([{}, {}, DOWN], ["VOTER_DOWN"]),
        ([{}, DOWN, DOWN], ["VOTER_DOWN"]),
        ([{}, {}, {STATUS: {"errors": ["etcdserver: no leader"]}}], ["VOTER_DOWN"]),
        ([{}, {}, {STATUS: http(b"<html>")}], ["VOTER_DOWN"]),
        ([{}, {}, {MEMBERS: {"members": [None]}}], ["VOTER_DOWN"]),
        ([{}, {}, {}, {}, DOWN], []),
        ([{}, {}, {}, DOWN, DOWN], ["VOTER_DOWN"]),
        ([NOSPACE] * 3, ["VOTER_ALARM"]),
        ([{MEMBERS: members(0, 1)}] * 2 + [DOWN], ["VOTER_DOWN", "VOTERS_TOO_FEW"]),
        ([{MEMBERS: members(0, 1, 2, learner=2)}] * 3, ["VOTERS_TOO_FEW"]),
        ([{MEMBERS: members(0, 1, 2, 3, learner=3)}] * 3, []),
        ([{MEMBERS: members(0, 1, 2, 3)}] * 3, ["VOTERS_DIFFER"]),
        ([{MEMBERS: members(0, 1, 3)}] * 3, ["VOTERS_DIFFER"]),
        ([{}, {}, {"member_id": "0"}], ["VOTERS_DIFFER"]),
        ([{}, {}, {"cluster_id": "8"}], ["VOTERS_SPLIT"]),
    ],
)
def test_blockers_follow_from_the_answers(changes, codes):
    async def scenario():
        async with mock_voters(len(changes)) as (voters, client, settings):
            for voter, change in zip(voters, changes, strict=True):
                for key, value in change.items():
                    (voter.answers if key.startswith("/") else voter.header)[key] = value
            watch = VoterWatch(client, settings, lambda *_, **__: None)
            assert await poll(watch, voters) == codes

    uvloop.run(scenario())


@pytest.mark.parametrize(
    ("statuses", "name", "commands"),
    [
        ([b""], "witness", {"systemctl start", "replace"}),
        ([b""], "x; reboot", {"systemctl start"}),
        ([{}], "witness", {"journalctl"}),
        ([b"", b"", {}], "witness", {"systemctl start"}),
    ],
)
def test_advice_for_lost_voters_fits_their_state(statuses, name, commands):
    async def scenario():
        async with mock_voters() as (voters, client, settings):
            for voter in voters:
                listed = voter.answers[MEMBERS]["members"]
                listed[0] |= {"name": name, "clientURLs": [voters[0].endpoint]}
            watch = VoterWatch(client, settings, lambda *_, **__: None)
            assert await poll(watch, voters, 1) == []
            for voter, status in zip(voters, statuses, strict=False):
                voter.answers[STATUS] = status
            await poll(watch, voters)
            (blocker,) = watch.blockers()
            assert all(voter.endpoint in blocker.why for voter in voters[: len(statuses)])
            known = ("systemctl start", "replace", "journalctl")
            assert {each for each in known if each in blocker.next_step} == commands
            assert (f"replace {name} --dir" in blocker.next_step) == ("replace" in commands)

    uvloop.run(scenario())


def test_voter_is_down_until_it_answers_and_after_repeated_failures():
    async def scenario():
        async with mock_voters() as (voters, client, settings):
            events = []
            watch = VoterWatch(client, settings, lambda code, _text, **_: events.append(code))
            assert await poll(watch, voters[:2]) == ["VOTER_DOWN"]
            assert await poll(watch, voters) == []
            healthy, voters[0].answers[STATUS] = voters[0].answers[STATUS], b""
            assert (await poll(watch, voters, 1), events) == ([], [])
            assert (await poll(watch, voters, 3), events) == (["VOTER_DOWN"], ["VOTER_LOST"])
            voters[0].answers[STATUS] = healthy
            assert (await poll(watch, voters), events) == ([], ["VOTER_LOST", "VOTER_BACK"])

    uvloop.run(scenario())
