"""Stands in for a kubelet and for DNS: runs the pods of one namespace as processes, and reports their state.

It has no services, network policies, liveness probes or limits, and all processes run as root.
"""

import base64
import os
import subprocess
import threading
import traceback
from datetime import UTC, datetime
from pathlib import Path
from urllib.error import HTTPError

from api import Api, Object
from container import BRIDGE, Container

POLL_SECONDS = 0.2


class Kubelet:
    def __init__(self, api: Api, namespace: str, prefix: str, folder: Path, programs: dict[str, Path]) -> None:
        """Addresses of pods begin with `prefix`. `programs` has the program for each tag of an image."""
        self.api, self.namespace, self.prefix, self.folder, self.programs = api, namespace, prefix, folder, programs
        self.containers: dict[str, Container] = {}
        self.ready: set[str] = set()
        # The fewest assigners that were left when Kubernetes stopped one.
        self.fewest_assigners: int | None = None
        self.pods: dict[str, Object] = {}
        self.hosts: dict[str, str] = {}
        self.lock = threading.Lock()
        self.closed = threading.Event()
        self.threads = [threading.Thread(target=self.watch, daemon=True)]
        own = [f"{prefix}1/64", "nodad"] if ":" in prefix else [f"{prefix}1/24"]
        subprocess.run(["ip", "address", "add", *own, "dev", BRIDGE], check=True)
        self.threads[0].start()

    def close(self) -> None:
        self.closed.set()
        for thread in self.threads:
            thread.join()
        for container in self.containers.values():
            container.kill()

    def call(self, method: str, path: str, body: Object | None = None) -> Object:
        return self.api.call(method, self.namespace, path, body)

    def watch(self) -> None:
        while not self.closed.wait(POLL_SECONDS):
            before, self.pods = self.pods, {pod["metadata"]["uid"]: pod for pod in self.call("GET", "pods")["items"]}
            for uid in self.pods.keys() - before.keys():
                address = f"{self.prefix}{len(self.threads) + 1}"
                self.threads.append(threading.Thread(target=self.run, args=(self.pods[uid], address), daemon=True))
                self.threads[-1].start()

    def run(self, pod: Object, address: str) -> None:
        name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        try:
            # Without a node, the API server would delete the pod at once, and give it no time to stop.
            self.call("POST", f"pods/{name}/binding", {"metadata": {"name": name}, "target": {"name": "node"}})
            if container := self.create(pod, address):
                self.supervise(container, pod)
            if not self.closed.is_set():
                self.call("DELETE", f"pods/{name}", {"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})
        except HTTPError as error:
            # The pod is gone, or another one has its name.
            if error.code not in (404, 409):
                traceback.print_exc()

    def is_wanted(self, pod: Object) -> bool:
        now = self.pods.get(pod["metadata"]["uid"])
        return not self.closed.wait(POLL_SECONDS) and now is not None and "deletionTimestamp" not in now["metadata"]

    def create(self, pod: Object, address: str) -> Container | None:
        """Waits for the pod's volumes. Returns None if the pod is deleted first."""
        spec, root = pod["spec"], self.folder / f"{pod['metadata']['name']}.{pod['metadata']['uid']}"
        while not (volumes := self.read_volumes(spec)):
            if not self.is_wanted(pod):
                return None
        disk, files = volumes
        disk.mkdir(exist_ok=True)
        program = self.programs[spec["containers"][0]["image"].split(":")[-1]]
        container = Container(pod, address, root, program, disk, self.read_secret_variables(spec))
        for path, content in files.items():
            container.write(path, content)
        with self.lock:
            self.containers[container.name] = container
            if "subdomain" in spec:
                self.hosts[f"{spec['hostname']}.{spec['subdomain']}"] = address
            lines = [f"{address} {host} {host}.{self.namespace}\n" for host, address in self.hosts.items()]
            for other in self.containers.values():
                other.write("/etc/hosts", "".join(lines).encode())
        return container

    def read_volumes(self, spec: Object) -> tuple[Path, dict[str, bytes]] | None:
        """Returns the folder of the volume claim and the files of other volumes, or None if one is missing."""
        disk = self.folder / "no-disk"
        files: dict[str, bytes] = {}
        paths = {mount["name"]: mount["mountPath"] for mount in spec["containers"][0]["volumeMounts"]}
        try:
            for volume in spec["volumes"]:
                if claim := volume.get("persistentVolumeClaim"):
                    metadata = self.call("GET", f"persistentvolumeclaims/{claim['claimName']}")["metadata"]
                    if "deletionTimestamp" in metadata:
                        return None
                    disk = self.folder / metadata["uid"]
                    continue
                for source in volume.get("projected", {}).get("sources") or [volume]:
                    files |= {
                        os.path.join(paths[volume["name"]], path): data for path, data in self.read(source).items()
                    }
        except HTTPError:
            return None
        return disk, files

    def read_secret_variables(self, spec: Object) -> dict[str, str]:
        return {
            variable["name"]: self.read({"secret": named})[named["key"]].decode()
            for variable in spec["containers"][0].get("env", [])
            if (named := variable.get("valueFrom", {}).get("secretKeyRef"))
        }

    def read(self, source: Object) -> dict[str, bytes]:
        if named := source.get("configMap"):
            data = {key: text.encode() for key, text in self.call("GET", f"configmaps/{named['name']}")["data"].items()}
        elif named := source.get("secret"):
            if named.get("optional") and all(
                one["metadata"]["name"] != named["name"] for one in self.call("GET", "secrets")["items"]
            ):
                return {}
            secret = self.call("GET", f"secrets/{named.get('name') or named['secretName']}")
            data = {key: base64.b64decode(text) for key, text in secret["data"].items()}
        else:
            return {}
        return {item["path"]: data[item["key"]] for item in named["items"]} if "items" in named else data

    def supervise(self, container: Container, pod: Object) -> None:
        """Keeps the process running until the pod is deleted, or until a job has succeeded."""
        container.start()
        reported = None
        while self.is_wanted(pod):
            assert container.process
            code = container.process.poll()
            if code == 0 and pod["spec"]["restartPolicy"] != "Always":
                state = "Succeeded", False
            else:
                state = "Running", code is None and container.is_ready()
                if code is not None:
                    container.start()
            if state != reported:
                self.report(container, *state)
                reported = state
        if self.closed.is_set():
            return
        with self.lock:
            self.ready.discard(container.name)
            if container.name.startswith("assigner-"):
                left = sum(name.startswith("assigner-") for name in self.ready)
                self.fewest_assigners = left if self.fewest_assigners is None else min(left, self.fewest_assigners)
        container.stop()

    def report(self, container: Container, phase: str, ready: bool) -> None:
        with self.lock:
            (self.ready.add if ready else self.ready.discard)(container.name)
        since = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        condition = {"type": "Ready", "status": str(ready), "lastTransitionTime": since}
        self.call("PATCH", f"pods/{container.name}/status", {"status": {"phase": phase, "conditions": [condition]}})
