"""An assigner, agents, pickers and Envoy, as real processes on 127.0.0.1."""

import json
import os
import secrets
import socket
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import yaml
from client import Gateway, until
from envoy_config import Variant, bootstrap
from picker import ROOT, Picker, fetch
from servers import DEADLINE, ModelServer


class PickerStack:
    def __init__(self, program: str, folder: Path, cleanup: ExitStack, port_base: int) -> None:
        self.program, self.folder, self.cleanup = program, folder, cleanup
        self.ports = iter(range(port_base, port_base + 200))
        self.token = secrets.token_hex(16)
        self.env = {name: value for name, value in os.environ.items() if not name.startswith("MANDOLINE_")}
        self.env["MANDOLINE_TOKEN"] = self.token
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        # A picker and its listener in Envoy have the same name.
        self.pickers: dict[str, Picker] = {}
        self.gateways: dict[str, Gateway] = {}
        self.servers = [ModelServer(f"model-{number}", self.free_port()) for number in range(3)]
        self.distributor_port = self.free_port()

    def start_job(self) -> None:
        """Starts the assigner, and the job chat with its servers."""
        port, peers = self.free_port(), f"127.0.0.1:{self.free_port()}"
        self.env["MANDOLINE_ASSIGNERS"] = f"127.0.0.1:{port}"
        self.spawn("assigner", "assigner", "--init", "--listen", f"127.0.0.1:{port}", "--peer-listen", peers)
        until("the assigner is ready", lambda: fetch(port, "/readyz"))
        self.apply("chat")
        self.list_servers(self.servers)
        self.start_agent("chat", "--health", "/health")

    def apply(self, job: str) -> None:
        spec = yaml.safe_load((ROOT / "examples/llm/job.yaml").read_text())
        spec |= {"name": job, "report_every": "250ms", "balance_every": "250ms"}
        (self.folder / f"{job}.json").write_text(json.dumps(spec))
        self.mandoline("job", "apply", f"{job}.json")

    def start_agent(self, job: str, *options: str) -> None:
        often = ["--every", "100ms", "--list-every", "100ms", "--within", "20s"]
        self.spawn(f"agent-{job}", "agent", "--job", job, "--file", f"{job}.txt", *often, *options)

    def list_servers(self, servers: list[ModelServer]) -> None:
        self.write_list("chat", [f"{server.name}={server.address}" for server in servers])

    def write_list(self, job: str, lines: list[str]) -> None:
        (self.folder / "new.txt").write_text("\n".join(lines))
        (self.folder / "new.txt").replace(self.folder / f"{job}.txt")

    def start_distributor(self) -> None:
        upstream, listen = self.env["MANDOLINE_ASSIGNERS"], f"127.0.0.1:{self.distributor_port}"
        self.spawn("distributor", "distributor", "--job", "chat", "--upstream", upstream, "--listen", listen)

    def start_picker(self, name: str, *options: str, job: str = "chat") -> Variant:
        picker = self.pickers[name] = Picker(self.free_port(), self.token)
        self.gateways[name] = Gateway(self.free_port())
        self.spawn(name, "picker", "--job", job, "--listen", f"127.0.0.1:{picker.port}", *options)
        until(f"picker {name} listens", lambda: fetch(picker.port, "/livez"))
        return Variant(name, self.gateways[name].port, picker.port, self.token)

    def start_envoy(self, variants: list[Variant]) -> None:
        (self.folder / "envoy.json").write_text(json.dumps(bootstrap(variants)))
        options = ["--concurrency", "1", "--disable-hot-restart", "--log-level", "warn"]
        self.spawn("envoy", "-c", "envoy.json", *options, program="envoy")
        for gateway in self.gateways.values():
            self.wait_for_port("envoy", gateway.port)

    def wait_for_port(self, name: str, port: int) -> None:
        def listens() -> bool:
            assert self.processes[name].poll() is None, f"{name} has ended: {self.log(name)}"
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        until(f"{name} listens", listens)

    def tasks(self, job: str = "chat") -> dict[str, Any]:
        return {task["address"]: task for task in self.mandoline("task", "list", job)}

    def settle(self, *pickers: str) -> None:
        """Stops the balancer, and waits until the pickers have the newest assignment."""
        self.mandoline("assignment", "freeze", "chat")

        def follow() -> bool:
            job = next(job for job in self.mandoline("status")["jobs"] if job["name"] == "chat")
            newest = int(job["generation"].split(".")[-1])
            return all(self.pickers[name].metric("job_generation") == newest for name in pickers)

        until("the pickers follow", follow)

    def spread(self, servers: list[ModelServer], *pickers: str) -> None:
        """Lets the balancer work until exactly these servers have sessions. The requests meanwhile must not fail."""
        wanted, gateway = {server.address for server in servers}, self.gateways["a"]
        self.mandoline("assignment", "unfreeze", "chat")
        until("the servers share the sessions", lambda: set(gateway.owners()) == wanted == set(self.tasks()))
        self.settle("a", *pickers)

    def mandoline(self, *words: str) -> Any:
        command = [self.program, *words, "--json"]
        done = subprocess.run(
            command, cwd=self.folder, env=self.env, capture_output=True, timeout=DEADLINE, check=False
        )
        assert done.returncode == 0, f"{words}: {done.stderr.decode()}"
        return json.loads(done.stdout)

    def spawn(self, name: str, *words: str, program: str | None = None) -> None:
        with (self.folder / f"{name}.log").open("a") as log:
            command = [program or self.program, *words]
            process = subprocess.Popen(command, cwd=self.folder, env=self.env, stdout=log, stderr=log)
        self.processes[name] = process
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)

    def log(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text(errors="replace")

    def free_port(self) -> int:
        for port in self.ports:
            with suppress(OSError), socket.create_server(("127.0.0.1", port)):
                return port
        raise AssertionError("no port is free: give another --port-base")
