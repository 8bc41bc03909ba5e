"""The database's password stays in the gate."""

import gzip
from contextlib import closing, suppress
from pathlib import Path

from clients import Stream, ask
from history import History
from postgres import PASSWORD
from service import JOB, Service


def hidden_password(service: Service, history: History) -> None:
    service.env["MANDOLINE_LOG"] = "debug"
    service.start_gate("a")
    del service.env["MANDOLINE_LOG"]
    history.append("ann")

    # Errors are the likeliest place for a URL.
    service.database.sql("ALTER ROLE tester PASSWORD 'changed'")
    service.database.crash()
    service.database.start()
    texts = {"the response": history.try_append("ann").text}
    service.until_store_fails("password")

    commands = ["status", "check", f"task list {JOB}", f"explain {JOB} ann", f"store show {JOB} ann", "agent --help"]
    for command in [*commands, *(f"{command} --json" for command in commands)]:
        texts[command] = str(service.run(*command.split()))
    for name, port in service.admin_ports.items():
        texts |= {f"{path} of {name}": ask(port, "GET", path).text for path in ["/metrics", "/readyz"]}
    with closing(Stream(service.assigner_port, "GET", f"/ui/api/events?job={JOB}")) as page:
        page.read_head(200)
        texts["the web page"] = str(page.read_through("\n\n"))
    assert "store_failing" in texts["the web page"]
    assert service.run("debug", "bundle", "bundle.tar.gz").returncode == 0
    texts["the bundle"] = str(gzip.decompress((service.folder / "bundle.tar.gz").read_bytes()))
    texts |= {f"the log of {name}": service.log(name) for name in service.processes}
    texts["the process list"] = str(command_lines())
    server = service.control("a", "report")["pid"]
    texts["the server's environment"] = Path(f"/proc/{server}/environ").read_text()
    leaks = [place for place, text in texts.items() if PASSWORD in text]
    assert not leaks, leaks


def command_lines() -> list[bytes]:
    lines = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            lines.append(path.read_bytes())
    return lines


CASES = [hidden_password]
