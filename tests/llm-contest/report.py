"""Turns outcomes into figures, and prints them."""

import math
from collections import Counter
from dataclasses import dataclass, field

from changes import Condition, Event, TurnRow
from driver import Outcome

ENGINES = 8


@dataclass
class Result:
    """Times are in simulated seconds, except for the CPU times. A figure without any answer is None."""

    contender: str
    requests: int
    failed: int
    errors: dict[str, int]
    hits: float | None
    first_token_p50: float | None
    first_token_p99: float | None
    busiest_by_prefill: float | None
    busiest_by_requests: float | None
    late_p99: float | None
    transit_p50: float | None
    transit_p99: float | None
    router_cpu_seconds: float
    driver_cpu_seconds: float
    events: list[Event] = field(default_factory=list)
    turns: list[TurnRow] = field(default_factory=list)
    conditions: list[Condition] = field(default_factory=list)


def summarize(contender: str, outcomes: list[Outcome], router_cpu_seconds: float, driver_cpu_seconds: float) -> Result:
    answered = [outcome for outcome in outcomes if not outcome.error]
    first_tokens = [outcome.first_token_seconds for outcome in outcomes if outcome.engine]
    transits = [outcome.first_token_seconds - outcome.engine_seconds for outcome in outcomes if outcome.engine]
    prompt_tokens = sum(outcome.request.prompt_tokens for outcome in answered)
    prefilled: Counter[str] = Counter()
    for outcome in answered:
        prefilled[outcome.engine] += outcome.request.prompt_tokens - outcome.cached_tokens
    return Result(
        contender=contender,
        requests=len(outcomes),
        failed=len(outcomes) - len(answered),
        errors=dict(Counter(outcome.error for outcome in outcomes if outcome.error).most_common(5)),
        hits=1 - prefilled.total() / prompt_tokens if answered else None,
        first_token_p50=percentile(first_tokens, 0.5),
        first_token_p99=percentile(first_tokens, 0.99),
        busiest_by_prefill=busiest(prefilled),
        busiest_by_requests=busiest(Counter(outcome.engine for outcome in answered)),
        late_p99=percentile([outcome.sent - outcome.request.at for outcome in outcomes], 0.99),
        transit_p50=percentile(transits, 0.5),
        transit_p99=percentile(transits, 0.99),
        router_cpu_seconds=router_cpu_seconds,
        driver_cpu_seconds=driver_cpu_seconds,
    )


def percentile(values: list[float], share: float) -> float | None:
    return sorted(values)[math.ceil(share * len(values)) - 1] if values else None


def busiest(loads: Counter[str]) -> float | None:
    return max(loads.values()) * ENGINES / loads.total() if loads else None


def print_results(results: list[Result]) -> None:
    rows = [
        ["", "cache", "first token", "first token", "busiest by", "busiest by", "", "late", "transit", "transit", "router"],
        ["contender", "hits", "p50", "p99", "prefill", "requests", "failed", "p99", "p50", "p99", "CPU"],
    ]
    for result in results:
        rows.append([
            result.contender,
            cell(result.hits, "{:.2%}"),
            *(cell(seconds, "{:.2f} s") for seconds in (result.first_token_p50, result.first_token_p99)),
            *(cell(ratio, "{:.2f}") for ratio in (result.busiest_by_prefill, result.busiest_by_requests)),
            str(result.failed),
            *(cell(seconds, "{:.2f} s") for seconds in (result.late_p99, result.transit_p50, result.transit_p99)),
            cell(result.router_cpu_seconds, "{:.1f} s"),
        ])
    print_table(rows)
    for result in results:
        for error, count in result.errors.items():
            print(f"{result.contender}: {count} failed: {error}")
        if result.events:
            print_changes(result)


def print_changes(result: Result) -> None:
    print("\n" + ", ".join(f"{event.name} from {event.start:.0f} to {event.end:.0f} s" for event in result.events) + "\n")
    rows = [[row.event, row.turn, str(row.turns), f"{row.hits:.1%}", f"{row.same_engine:.1%}"] for row in result.turns]
    print_table([["event", "turn", "turns", "cache hits", "engine of the turn before"], *rows])
    print()
    for condition in result.conditions:
        print(f"{'ok' if condition.holds else 'FAILED':<7} {condition.text}")


def cell(value: float | None, form: str) -> str:
    return "-" if value is None else form.format(value)


def print_table(rows: list[list[str]]) -> None:
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    for name, *cells in rows:
        print(name.ljust(first), *map(str.rjust, cells, widths), sep="  ")
