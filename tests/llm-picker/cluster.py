"""An assigner, agents, pickers and Envoy, as real processes on 127.0.0.1."""

import json
import secrets
import socket
from contextlib import suppress
from typing import Any

import yaml
from client import WAITER, Gateway, until
from envoy_config import Variant, bootstrap
from harness import REPOSITORY, Cluster, fetch
from picker import Picker
from servers import DEADLINE, ModelServer


class PickerStack(Cluster):
    def __init__(self, program: str, port_base: int) -> None:
        self.ports = iter(range(port_base, port_base + 200))
        super().__init__(program, WAITER)
        self.token = self.env["MANDOLINE_TOKEN"] = secrets.token_hex(16)
        # A picker and its listener in Envoy have the same name.
        self.pickers: dict[str, Picker] = {}
        self.gateways: dict[str, Gateway] = {}
        self.servers = [ModelServer(f"model-{number}", self.free_port()) for number in range(3)]
        self.distributor_port = self.free_port()

    def start_job(self) -> None:
        """Starts the assigner, and the job chat with its servers."""
        self.start_assigner()
        self.create_job("chat")
        self.list_servers(self.servers)
        self.start_agent("chat", "--health", "/health")

    def create_job(self, job: str) -> None:
        spec = yaml.safe_load((REPOSITORY / "examples/llm/job.yaml").read_text())
        self.apply(spec | {"name": job, "report_every": "250ms", "balance_every": "250ms"})

    def start_agent(self, job: str, *options: str) -> None:
        often = ["--every", "100ms", "--list-every", "100ms", "--within", "20s"]
        self.start(f"agent-{job}", "agent", "--job", job, "--file", f"{job}.txt", *often, *options)

    def list_servers(self, servers: list[ModelServer]) -> None:
        self.write_list("chat", [f"{server.name}={server.address}" for server in servers])

    def write_list(self, job: str, lines: list[str]) -> None:
        (self.folder / "new.txt").write_text("\n".join(lines))
        (self.folder / "new.txt").replace(self.folder / f"{job}.txt")

    def start_distributor(self) -> None:
        listen = f"127.0.0.1:{self.distributor_port}"
        self.start("distributor", "distributor", "--job", "chat", "--upstream", self.assigner, "--listen", listen)

    def start_picker(self, name: str, *options: str, job: str = "chat") -> Variant:
        picker = self.pickers[name] = Picker(self.free_port(), self.token)
        self.gateways[name] = Gateway(self.free_port())
        self.start(name, "picker", "--job", job, "--listen", f"127.0.0.1:{picker.port}", *options)
        until(f"picker {name} listens", lambda: fetch(picker.port, "/livez", DEADLINE))
        return Variant(name, self.gateways[name].port, picker.port, self.token)

    def start_envoy(self, variants: list[Variant]) -> None:
        (self.folder / "envoy.json").write_text(json.dumps(bootstrap(variants)))
        options = ["--concurrency", "1", "--disable-hot-restart", "--log-level", "warn"]
        self.spawn("envoy", "envoy", "-c", "envoy.json", *options)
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

    def free_port(self) -> int:
        for port in self.ports:
            with suppress(OSError), socket.create_server(("127.0.0.1", port)):
                return port
        raise AssertionError("no port is free: give another --port-base")
