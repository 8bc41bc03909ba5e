"""The blocks of Use a plain load balancer, which the week with backhaul runs."""

from test_kinds import Other, Test

PAGE = "docs/backhaul.md"
ROUTER = "tests/week/routers/backhaul.mjs"

TESTS: list[Test] = []

OTHERS = [
    Other(PAGE, "callers:", ROUTER),
    Other(PAGE, "--backhaul", ROUTER),
    Other(PAGE, "upstream gates", ROUTER, by="```nginx"),
]
