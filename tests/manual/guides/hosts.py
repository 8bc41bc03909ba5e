"""What a reader does in Install on hosts, and what the text promises."""

from common_steps import expect_greeting
from reader import Reader, expect
from test_kinds import Other, Test


def install(reader: Reader) -> None:
    reader.follow("--join")
    reader.follow("demo task")
    # A task that registers late gets its half of the keys a moment later.
    reader.wait_until(r"[ $(mandoline task list | grep -c ' [45].\..$') = 2 ]")
    output = reader.follow("mandoline status")
    expect_greeting(output)
    expect(output, "^n1 ", "^n2 ", "^n3 ", r"^kv-\d .* [45]\d\.\d$", r"^kv-\d .* [45]\d\.\d$")
    expect(reader.follow("task drain"), "^task +kv-1 .* since ")
    reader.follow("kill")
    reader.wait_until('[ -z "$(jobs -pr)" ]')


TESTS = [
    Test(install, "manual", ["docs/install.md"]),
]

OTHERS = [
    *(
        Other("docs/hosts.md", words, "tests/systemd/hosts")
        for words in ["yaml 10.0.0.1", "scp -r", "curl", "haproxy.cfg", "yaml 10.0.0.4", "--remove", "--renew"]
    ),
    *(Other("docs/hosts.md", words, "tests/systemd/hosts") for words in ["systemctl reload", "snapshot restore"]),
    *(Other("docs/hosts.md", words, "tests/systemd/services") for words in ["dpkg --install", "dpkg --purge"]),
    *(
        Other("docs/services.md", words, "tests/systemd/services")
        for words in ["live/example.com", "# carts.yaml", "setup carts.yaml", "--remove-service"]
    ),
    Other("docs/services.md", "load_balancer:", "cli/tests/cli/setup_services.rs"),
]
