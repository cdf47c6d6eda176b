"""The race between the addresses of a node."""

import asyncio

from repl.system.racing import race


def test_a_silent_choice_does_not_hold_up_the_next():
    async def attempt(choice):
        return await asyncio.Future() if choice == "silent" else choice.upper()

    assert asyncio.run(race(["silent", "good"], attempt, print, 0.001)) == ("good", "GOOD")


def test_of_two_that_succeed_together_the_worse_is_discarded():
    discarded = []

    async def script():
        both = asyncio.Barrier(2)

        async def attempt(choice):
            await both.wait()
            return choice

        return await race(["better", "worse"], attempt, discarded.append, 0.001)

    assert asyncio.run(script()) == ("better", "better")
    assert discarded == ["worse"]
