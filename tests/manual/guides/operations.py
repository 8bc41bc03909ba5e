"""What a reader does in Troubleshooting, and what the text promises."""

from common_steps import start_dev
from reader import Reader, expect
from test_kinds import Other, Test


def operations(reader: Reader) -> None:
    trace_an_alarm(reader)
    expect(reader.follow("snapshot save"), "^1 job", "^app ", "^1 job", "^app ")


def trace_an_alarm(reader: Reader) -> None:
    reader.follow("createServer")
    create_database, dev = reader.take("mandoline dev").text.splitlines()
    reader.run(create_database)
    # The reader sees the output and the log in one terminal.
    start_dev(reader, f"(exec {dev} 2>&1)")
    expect(reader.follow("mandoline check"), "^no alarms")

    reader.follow("rm database")
    # Each server's condition has to last by itself, so the alarm can name fewer servers at first.
    reader.wait_until("mandoline check | grep -q 'and 2 more'")
    alarm = r"^tasks_unhealthy: job app: server-\d fails its health checks.*\(and 2 more\)"
    expect(reader.follow("exit code"), alarm, "such as a database", "^exit code 1")

    expect(reader.follow("explain app ann"), r"^task +server-\d", "^balancer .*health checks")
    expect(reader.run("cat ../dev"), r"^server-\d \| .*Health check failed.*GET /health with 500")
    response = reader.follow("curl -i")
    expect(response, "^HTTP/1.1 500", "^cannot open the database")
    assert "proxy-status" not in response.lower(), response

    reader.follow("touch database")
    reader.wait_until("mandoline check")
    expect(reader.follow("mandoline check"), "^no alarms", "^ok")


TESTS = [
    Test(operations, "manual", ["docs/operations.md"]),
]

OTHERS: list[Other] = []
