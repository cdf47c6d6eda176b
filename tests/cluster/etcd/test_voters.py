"""Which blockers and events the watch derives from the voters' answers."""

from types import SimpleNamespace

import pytest
import uvloop

from repl.cluster.etcd import voters as voters_module
from repl.cluster.etcd.voters import FAILURES_UNTIL_DOWN, VoterWatch
from tests.cluster.etcd.mock_voters import MEMBERS, METRICS, STATUS, http, mock_voters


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
            assert {each for each in known if each in str(blocker.advice)} == commands
            assert (f"replace {name} --dir" in str(blocker.advice)) == ("replace" in commands)

    uvloop.run(scenario())


def test_voter_that_takes_itself_for_a_learner_is_to_be_restarted():
    refusal = b'{"code":9,"message":"etcdserver: rpc not supported for learner"}'

    async def scenario():
        async with mock_voters() as (voters, client, settings):
            voters[0].answers[MEMBERS] = http(refusal, 400)
            watch = VoterWatch(client, settings, lambda *_, **__: None)
            await poll(watch, voters)
            (blocker,) = watch.blockers()
            assert str(blocker.advice).endswith("systemctl restart repl-voter")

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


@pytest.mark.parametrize(
    ("index_at", "is_behind"),
    [
        pytest.param(lambda _voter, _s: 9, False, id="idle"),
        pytest.param(lambda _voter, s: 9 + s // 10, False, id="rare-writes"),
        pytest.param(lambda voter, s: 5000 * (s + 2 - voter), False, id="busy-and-a-little-late"),
        pytest.param(lambda _voter, s: 900 + s if s < 20 else s, False, id="restored"),
        pytest.param(lambda voter, s: 9 if voter == 2 else 9 + s // 30, True, id="lacks-one-entry"),
        pytest.param(lambda voter, s: 99 + s - (8 if voter == 2 else 0), True, id="always-late"),
    ],
)
def test_only_a_voter_that_stays_behind_is_a_blocker(monkeypatch, index_at, is_behind):
    async def scenario():
        async with mock_voters() as (voters, client, settings):
            events = []
            watch = VoterWatch(client, settings, lambda code, _text, **_: events.append(code))

            async def run(seconds, index_at):
                for _ in range(seconds):
                    for number, voter in enumerate(voters):
                        voter.answers[STATUS]["raftIndex"] = str(index_at(number, clock.now_s))
                        await watch.poll(voter.endpoint)
                    clock.now_s += 1
                return [blocker.code for blocker in watch.blockers()]

            assert await run(40, index_at) == ["VOTER_BEHIND"] * is_behind
            assert events == ["VOTER_LOST"] * is_behind
            assert all(voters[2].endpoint in blocker.why for blocker in watch.blockers())
            assert await run(1, lambda *_: 1 << 40) == []

    clock = SimpleNamespace(now_s=0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(voters_module, "time", clock)
    uvloop.run(scenario())


@pytest.mark.parametrize(
    ("size_bytes", "quota", "warns"),
    [
        (1 << 30, None, False),
        (1800 << 20, None, True),
        (1800 << 20, "8.589934592e+09", False),
        (1800 << 20, "1.2.3", True),
        (15 << 20, "1.6777216e+07", True),
    ],
)
def test_database_near_its_quota_is_a_warning_and_no_blocker(size_bytes, quota, warns):
    async def scenario():
        async with mock_voters() as (voters, client, settings):
            voters[0].answers[STATUS]["dbSize"] = str(size_bytes)
            if quota is not None:
                page = f"a 1\netcd_server_quota_backend_bytes {quota}\n"
                voters[0].answers[METRICS] = http(page.encode())
            events = []
            watch = VoterWatch(client, settings, lambda code, _text, **_: events.append(code))
            assert await poll(watch, voters) == []
            assert events == ["VOTER_FILLING"] * warns
            assert [bool(voter["warning"]) for voter in watch.voters()] == [warns, False, False]

    uvloop.run(scenario())
