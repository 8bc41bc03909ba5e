"""The scenario `changes`: an engine dies, one joins, all are updated. Then its conditions are checked."""

import asyncio
import math
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import NamedTuple

from driver import Clock, Outcome
from processes import ContestError
from routers import Mandoline
from server import Server

# The share of second turns that must reach the engine of the first. Spills and balancing rounds move the rest.
SAME_ENGINE = 0.8
# A short run has few turns. It fails only if a true share of SAME_ENGINE gives its result less often than this.
FALSE_ALARMS = 0.001
# With fewer second turns, even random routing could pass.
MIN_SECOND_TURNS = 20
# An engine's cache lasts about two minutes on this trace. A later turn has nothing to find, so a router may send it anywhere.
PAUSE_MAX_SECONDS = 90
UNDISTURBED = "undisturbed"
TURNS = ["1st", "2nd", "3rd"]


@dataclass
class Event:
    name: str
    start: float
    end: float


class History(NamedTuple):
    events: list[Event]
    dead_engine: str


class Turn(NamedTuple):
    outcome: Outcome
    same_engine: bool


@dataclass
class TurnRow:
    event: str
    turn: str
    turns: int
    hits: float
    same_engine: float


@dataclass
class Condition:
    holds: bool
    text: str


async def disturb(
    mandoline: Mandoline, servers: list[Server], spare: Server, clock: Clock, quiet_seconds: float, stop: asyncio.Event
) -> History:
    """Leaves a quiet time around each event, however long the event takes. Then it stops the replay."""
    events: list[Event] = []

    async def quiet() -> float:
        await clock.sleep_until(clock.now() + quiet_seconds)
        if stop.is_set():
            raise ContestError("the trace ended before the last event was over: lower --minutes or --speed")
        return clock.now()

    await quiet()
    victim = await busy_server(servers, stop)
    start = clock.now()
    victim.crash()
    servers = [server for server in servers if server is not victim]
    await mandoline.wait_for_owners(servers)
    events.append(Event("death", start, clock.now()))

    start = await quiet()
    await spare.start()
    mandoline.start_agent(spare)
    servers.append(spare)
    await mandoline.wait_for_owners(servers)
    events.append(Event("join", start, clock.now()))

    start = await quiet()
    for server in servers:
        await update(mandoline, server)
    # A restarted engine gets the slices of the next one that leaves. The last one is filled some rounds later.
    await mandoline.wait_for_owners(servers)
    events.append(Event("update", start, clock.now()))

    await quiet()
    stop.set()
    return History(events, victim.name)


async def busy_server(servers: list[Server], stop: asyncio.Event) -> Server:
    """Waits for an engine with a queue, so that its death hits requests that have no first token."""
    while not stop.is_set():
        for server in servers:
            if server.engine.queue:
                return server
        await asyncio.sleep(0.005)
    raise ContestError("no engine ever had a queue: use a trace with more load")


async def update(mandoline: Mandoline, server: Server) -> None:
    async def idle() -> bool:
        return not server.connections

    await mandoline.stop_agent(server)
    server.stop()
    await mandoline.processes.until(f"{server.name} has finished its answers", idle)
    await server.start()
    mandoline.start_agent(server)
    await mandoline.wait_for_task(server)


def group_turns(outcomes: list[Outcome], events: list[Event]) -> dict[tuple[str, str], list[Turn]]:
    """Groups the turns that soon follow an earlier turn, by the latest event and their number since that event.

    A turn is undisturbed if no event has happened since its session began.
    """
    sessions = defaultdict(list)
    for outcome in outcomes:
        if not outcome.error:
            sessions[outcome.request.session].append(outcome)
    groups: dict[tuple[str, str], list[Turn]] = {(UNDISTURBED, "any"): []}
    groups |= {(event.name, turn): [] for event in events for turn in ["during", *TURNS]}
    for session in sessions.values():
        for index, outcome in enumerate(session[1:], 1):
            if outcome.sent - session[index - 1].sent > PAUSE_MAX_SECONDS:
                continue
            turn = Turn(outcome, outcome.engine == session[index - 1].engine)
            event = next((event for event in reversed(events) if event.start <= outcome.sent), None)
            if event is None or event.end <= session[0].sent:
                groups[UNDISTURBED, "any"].append(turn)
            elif outcome.sent < event.end:
                groups[event.name, "during"].append(turn)
            elif (number := sum(earlier.sent >= event.end for earlier in session[:index])) < len(TURNS):
                groups[event.name, TURNS[number]].append(turn)
    return groups


def turn_rows(outcomes: list[Outcome], history: History) -> list[TurnRow]:
    return [
        TurnRow(
            event,
            number,
            len(turns),
            sum(turn.outcome.cached_tokens for turn in turns) / sum(turn.outcome.request.prompt_tokens for turn in turns),
            sum(turn.same_engine for turn in turns) / len(turns),
        )
        for (event, number), turns in group_turns(outcomes, history.events).items()
        if turns
    ]


def conditions(outcomes: list[Outcome], history: History) -> list[Condition]:
    failed = [outcome for outcome in outcomes if outcome.error]
    early = [outcome for outcome in failed if not outcome.engine]
    cut = [outcome for outcome in failed if outcome.engine not in ("", history.dead_engine)]
    groups = group_turns(outcomes, history.events)
    second = [turn for event in history.events for turn in groups[event.name, "2nd"]]
    stayed = sum(turn.same_engine for turn in second)
    stayed_text = f"{stayed} of {len(second)} second turns after an event reached the engine of the first"
    if len(second) < MIN_SECOND_TURNS:
        stayed_text += "; these are too few to judge: raise --minutes"
    return [
        Condition(not early, f"{len(early)} requests failed before their first token{causes(early, history.events)}"),
        Condition(not cut, f"{len(cut)} streams of living engines were cut{causes(cut, history.events)}"),
        Condition(len(second) >= MIN_SECOND_TURNS and chance_of_at_most(stayed, len(second)) >= FALSE_ALARMS, stayed_text),
    ]


def causes(failed: list[Outcome], events: list[Event]) -> str:
    def nearest(at: float) -> str:
        return min(events, key=lambda event: max(event.start - at, at - event.end)).name

    counts = Counter(f"near the {nearest(outcome.sent)}: {outcome.error}" for outcome in failed)
    return "".join(f"\n        {count} {cause}" for cause, count in counts.most_common(5))


def chance_of_at_most(stayed: int, turns: int) -> float:
    """The binomial distribution, in logarithms because the terms of a long run overflow."""
    stay, move = math.log(SAME_ENGINE), math.log(1 - SAME_ENGINE)
    logs = (math.log(math.comb(turns, count)) + count * stay + (turns - count) * move for count in range(stayed + 1))
    return sum(map(math.exp, logs))
