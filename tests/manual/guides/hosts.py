"""What a reader does in Install on hosts and in Installation, and what the text promises."""

from common_steps import expect_greeting
from reader import Reader, expect
from test_kinds import Other, Test

HOSTS = "docs/hosts.md"


def first_cluster(reader: Reader) -> None:
    reader.follow("--join")
    reader.follow("demo task")
    # A task that registers late gets its half of the keys a moment later.
    reader.wait_until(r"[ $(mandoline task list | grep -c ' [45].\..$') = 2 ]")
    output = reader.follow("mandoline status")
    expect_greeting(output)
    expect(output, "^n1 ", "^n2 ", "^n3 ", r"^kv-\d .* [45]\d\.\d$", r"^kv-\d .* [45]\d\.\d$")
    reader.follow("kill")
    reader.wait_until('[ -z "$(jobs -pr)" ]')


TESTS = [
    Test(first_cluster, "manual", ["docs/installation.md#a-first-cluster"]),
]

OTHERS = [
    Other("docs/installation.md", "useradd", "tests/systemd/run"),
    Other(HOSTS, "# service.yaml", "tests/systemd/cluster"),
    *(Other(HOSTS, words, "tests/systemd/hosts") for words in ["yaml 10.0.0.1", "scp -r", "curl", "haproxy.cfg"]),
    *(
        Other(HOSTS, words, "tests/systemd/hosts")
        for words in ["systemctl reload", "yaml 10.0.0.4", "--remove 10.0.0.2", "--renew", "snapshot restore"]
    ),
    *(
        Other(HOSTS, words, "tests/systemd/services")
        for words in ["live/example.com", "# carts.yaml", "setup carts.yaml", "--remove-service"]
    ),
    *(Other(HOSTS, words, "tests/systemd/services") for words in ["dpkg --install", "dpkg --purge"]),
    Other(HOSTS, "load_balancer:", "cli/tests/cli/setup_services.rs"),
]
