"""The blocks under Learn and Do that pages.py does not follow."""

from typing import NamedTuple


class Other(NamedTuple):
    page: str
    # Only this block of the page has these words.
    words: str
    # The file that runs the block. It must have the same words, or else the words of `by`.
    runner: str | None
    by: str = ""


PROGRAM = "docs/in-your-program.md"
KUBERNETES = "docs/kubernetes.md"

OTHERS = [
    Other("README.md", "cargo test --workspace", ".ci/steps/tests"),
    Other("docs/deploy.md", "gates:", "tests/manual/pages.py"),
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
    *(Other("docs/sessions.md", words, "tests/sessions/apps.test.mjs") for words in ["php -S", "streamlit run"]),
    Other("docs/sessions.md", "session_cookie:", "tests/sessions/moves.test.mjs"),
    # The step `library`.
    Other(PROGRAM, "# Cargo.toml", "tests/program/build"),
    Other(PROGRAM, "src/main.rs", "tests/program/build"),
    Other(PROGRAM, "cargo build", "tests/program/carts"),
    Other(PROGRAM, "$ curl -d apples", "tests/program/carts"),
    Other(PROGRAM, "let cart = carts.entry(", "tests/program/snippets.rs"),
    Other(PROGRAM, "reqwest = ", "tests/program/build"),
    Other(PROGRAM, "src/bin/task.rs", "tests/program/build"),
    Other(PROGRAM, "src/bin/caller.rs", "tests/program/build"),
    Other(PROGRAM, "$ cargo run --bin task", "tests/program/run"),
    Other(PROGRAM, "hyper-util = ", "tests/program/build"),
    Other(PROGRAM, "use axum::{body::Body, http::Request};", "tests/program/snippets.rs"),
    Other(PROGRAM, 'Clerk::builder("kv")', "tests/program/snippets.rs"),
    Other(PROGRAM, "let target = clerk.route(", "tests/program/snippets.rs"),
    Other(PROGRAM, "let guard = slicelet.acquire(", "tests/program/snippets.rs"),
    # A test of the library's documentation.
    Other("docs/state-transfer.md", "impl State", "router-lib/src/transfer/mod.rs", by='state-transfer.md")]'),
    # The step `chart` leaves out `skopeo` and `kubectl run`, because they need a registry.
    Other(KUBERNETES, "helm install", "tests/kubernetes/pods/chart.py"),
    Other(KUBERNETES, "CN=assigner", "tests/kubernetes/pods/chart.py"),
    Other(KUBERNETES, "CN=gate", "tests/kubernetes/node/rollouts.py"),
    Other(KUBERNETES, "OnDelete", "tests/kubernetes/pods/cases.py"),
    Other(KUBERNETES, "preStop", "tests/processes/kubernetes.rs"),
    # The step `llm` follows this page, but only the step `chart` has Helm.
    Other("docs/picker.md", "pickers:", "tests/manual/pages.py"),
    # Nobody applies this route, because it needs the Gateway API and a gateway's controller.
    Other("docs/picker.md", "kind: HTTPRoute", None),
]
