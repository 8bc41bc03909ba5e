"""The one container of a pod: a root folder and a network namespace of its own, and the process that the pod names."""

import http.client
import re
import socket
import ssl
import subprocess
import time
from pathlib import Path

from api import Object

BRIDGE = "pods"
# The links lead into /usr, which has the libraries of a debug build, and Python for a server behind a gate.
ENTER = """
root=$1 program=$2 disk=$3; shift 3
for folder in usr dev proc; do mount --rbind /$folder "$root/$folder"; done
mount --bind "$program" "$root/mandoline"
mount --bind "$disk" "$root/data"
exec chroot "$root" "$@"
"""


class Container:
    def __init__(
        self, pod: Object, address: str, root: Path, program: Path, disk: Path, secrets: dict[str, str]
    ) -> None:
        """`secrets` has the variables that come from secrets."""
        (self.spec,) = pod["spec"]["containers"]
        self.name: str = pod["metadata"]["name"]
        self.address, self.root, self.disk = address, root, disk
        self.network = pod["metadata"]["uid"][:8]
        self.enter = ["ip", "netns", "exec", self.network, "sh", "-ec", ENTER, "sh", str(root), str(program), str(disk)]
        self.environment = {"PATH": "/usr/sbin:/usr/bin"} | secrets
        fields = {"metadata.name": self.name, "status.podIP": address}
        for variable in self.spec.get("env", []):
            if variable["name"] in secrets:
                continue
            field = variable.get("valueFrom", {}).get("fieldRef", {}).get("fieldPath")
            self.environment[variable["name"]] = fields[field] if field else self.expand(variable["value"])
        for folder in "usr", "dev", "proc", "data", "etc", "tmp":
            (root / folder).mkdir(parents=True)
        empty = {volume["name"] for volume in pod["spec"]["volumes"] if "emptyDir" in volume}
        for mount in self.spec["volumeMounts"]:
            if mount["name"] in empty:
                (root / mount["mountPath"].lstrip("/")).mkdir(parents=True, exist_ok=True)
        for link in "bin", "lib", "lib64":
            (root / link).symlink_to(f"usr/{link}")
        (root / "mandoline").touch()
        self.connect()
        self.process: subprocess.Popen[bytes] | None = None
        self.last_passed: float | None = None

    def expand(self, text: str) -> str:
        return re.sub(r"\$\((\w+)\)", lambda found: self.environment.get(found[1], found[0]), text)

    def connect(self) -> None:
        """Gives the pod one address, so a pod with IPv6 has no IPv4."""
        name = self.network
        address = f"{self.address}/64 nodad" if ":" in self.address else f"{self.address}/24"
        script = f"""
            ip netns add {name}
            ip link add v{name} master {BRIDGE} up type veth peer name eth0 netns {name}
            ip -n {name} address add {address} dev eth0
            ip -n {name} link set eth0 up
            ip -n {name} link set lo up"""
        subprocess.run(["sh", "-ec", script], check=True)

    def write(self, path: str, content: bytes) -> None:
        """Replaces a file in one step, because the process may read it at any time."""
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        (new := self.root / "tmp/new").write_bytes(content)
        new.chmod(0o440)
        new.rename(file)

    def start(self) -> None:
        words = self.spec.get("command", ["/mandoline"]) + self.spec.get("args", [])
        self.process = self.spawn([self.expand(word) for word in words])
        self.last_passed = None

    def spawn(self, command: list[str]) -> subprocess.Popen[bytes]:
        with (self.root / "log").open("ab") as log:
            return subprocess.Popen(self.enter + command, env=self.environment, stdout=log, stderr=log)

    def is_ready(self) -> bool:
        """A ready container stays so until its probe has failed for the shortest time that a kubelet would need."""
        probe = self.spec.get("readinessProbe")
        if not probe:
            return True
        if self.passes(probe):
            self.last_passed = time.monotonic()
            return True
        tolerated: int = (probe["failureThreshold"] - 1) * probe["periodSeconds"]
        return self.last_passed is not None and time.monotonic() - self.last_passed < tolerated

    def passes(self, probe: Object) -> bool:
        check = probe.get("httpGet") or probe["tcpSocket"]
        (port,) = (port["containerPort"] for port in self.spec["ports"] if port["name"] == check["port"])
        try:
            with socket.create_connection((self.address, port), timeout=5) as plain:
                if "path" not in check:
                    return True
                # A kubelet does not verify certificates.
                tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
                connection = http.client.HTTPConnection(self.address, port)
                connection.sock = tls.wrap_socket(plain) if check["scheme"] == "HTTPS" else plain
                with connection.sock:
                    connection.request("GET", check["path"])
                    return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False

    def stop(self) -> None:
        """Runs the hook if it is a command, and then stops the process. No hook sleeps, because no service forwards."""
        if not self.process or self.process.poll() is not None:
            return
        if hook := self.spec.get("lifecycle", {}).get("preStop", {}).get("exec"):
            self.spawn(hook["command"]).wait()
        self.process.terminate()
        self.process.wait()

    def kill(self) -> None:
        if self.process:
            self.process.kill()
