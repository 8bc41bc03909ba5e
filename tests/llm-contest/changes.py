"""The scenario `changes`: an engine dies, one joins, all are updated. Then its conditions are checked."""

import asyncio
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import NamedTuple

from driver import Clock, Outcome
from processes import ContestError
from routers import Mandoline
from server import Server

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
    """Groups the turns that follow an earlier turn, by the latest event and their number since that event.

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
    return [
        Condition(not early, f"{len(early)} requests failed before their first token{causes(early, history.events)}"),
        Condition(not cut, f"{len(cut)} streams of living engines were cut{causes(cut, history.events)}"),
    ]


def causes(failed: list[Outcome], events: list[Event]) -> str:
    def nearest(at: float) -> str:
        return min(events, key=lambda event: max(event.start - at, at - event.end)).name

    counts = Counter(f"near the {nearest(outcome.sent)}: {outcome.error}" for outcome in failed)
    return "".join(f"\n        {count} {cause}" for cause, count in counts.most_common(5))
