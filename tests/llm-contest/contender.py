"""One contender in a process of its own: its engines, its routers and its replay."""

import asyncio
import gc
import signal
import time
from contextlib import closing
from dataclasses import dataclass
from multiprocessing.connection import Connection

from changes import conditions, disturb, turn_rows
from driver import Clock, replay
from processes import ContestError, PortBlock, Processes
from report import ENGINES, Result, summarize
from routers import RIVALS, Mandoline, Settings
from server import Server
from workload import Request


@dataclass(frozen=True)
class Plan:
    settings: Settings
    scenario: str
    requests: list[Request]
    minutes: float
    seed: int


def compete(name: str, plan: Plan, ports: PortBlock, parent: Connection) -> None:
    """Sends None when the routers are ready, waits for a delay, and sends the Result. Can send a ContestError instead."""
    # On Ctrl-C, the parent sends SIGTERM.
    signal.signal(signal.SIGINT, lambda *_: None)
    # A full collection that walks the trace would stall the engines.
    gc.freeze()
    with closing(Processes()) as processes:
        try:
            parent.send(asyncio.run(measure(name, plan, processes, ports, parent)))
        except ContestError as error:
            parent.send(ContestError(f"{name}: {error}"))
        except asyncio.CancelledError:
            pass
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)


async def measure(name: str, plan: Plan, processes: Processes, ports: PortBlock, parent: Connection) -> Result:
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task
    loop.add_signal_handler(signal.SIGTERM, task.cancel)
    speed, routers = plan.settings.speed, 5 if plan.scenario == "five" else 1
    *servers, spare = (Server(f"engine-{number}", ports.take(), speed) for number in range(ENGINES + 1))
    for server in servers:
        await server.start()
    if name in RIVALS:
        starts = (RIVALS[name].start(processes, ports, servers, speed, f"router-{number}") for number in range(routers))
        router_ports = await asyncio.gather(*starts)
    else:
        mandoline = Mandoline(plan.settings, processes, ports)
        router_ports = await mandoline.start(servers, routers)

    await wait_for_start(parent)
    router_cpu, driver_cpu = processes.cpu_seconds("router"), time.process_time()
    clock, stop = Clock(speed), asyncio.Event()
    replaying = asyncio.create_task(replay(plan.requests, router_ports, clock, plan.seed, stop))
    history = None
    if plan.scenario == "changes":
        # Four quiet times, and about as long for the events.
        history = await disturb(mandoline, servers, spare, clock, plan.minutes * 60 / 5, stop)
    outcomes = await replaying
    processes.check_alive()
    # Health checks go on, and asyncio warns about a connection that it accepts while the loop closes.
    for server in [*servers, spare] if history else servers:
        server.stop()

    result = summarize(name, outcomes, processes.cpu_seconds("router") - router_cpu, time.process_time() - driver_cpu)
    if history:
        result.events = history.events
        result.turns, result.conditions = turn_rows(outcomes, history), conditions(outcomes, history)
    return result


async def wait_for_start(parent: Connection) -> None:
    """The engines go on serving health checks meanwhile."""
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    parent.send(None)
    loop.add_reader(parent.fileno(), readable.set)
    await readable.wait()
    loop.remove_reader(parent.fileno())
    await asyncio.sleep(parent.recv())
