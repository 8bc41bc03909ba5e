"""A node in QEMU, with a kubelet, containerd, kube-proxy and CoreDNS. The control plane runs outside."""

import json
import os
import shutil
import subprocess
from pathlib import Path

from api import Object, start_control_plane
from harness import REPOSITORY
from images import chat_images

KUBELET_PORT = 10250
# QEMU forwards this port of the loopback address to the node.
NODE_PORT = 30080
# Other clocks cost a system call for each reading. With the same addresses in each process, the emulator can reuse the
# code that it has translated.
FAST_EMULATION = "clocksource=tsc tsc=reliable norandmaps mitigations=off preempt=none"


def start_cluster(folder: Path, prepared: Path, program: Path) -> None:
    start_control_plane(folder, "*")
    options = [f"--kubeconfig={folder}/kubeconfig", "--leader-elect=false", "--secure-port=0"]
    with (folder / "scheduler.log").open("wb") as log:
        subprocess.Popen(["kube-scheduler", *options], stderr=log)
    for index in range(3):
        subprocess.run(["kubectl", "create", "-f", "-"], input=json.dumps(volume(index)), text=True, check=True)
    disk = write_second_disk(folder, prepared, program)
    forwards = ",".join(f"hostfwd=tcp:127.0.0.1:{port}-:{port}" for port in (KUBELET_PORT, NODE_PORT))
    command = ["qemu-system-x86_64", "-accel", "kvm" if has_hardware_kvm() else "tcg,tb-size=2048"]
    command += ["-smp", "2", "-m", "6G", "-nodefaults", "-display", "none", "-serial", f"file:{folder}/node.log"]
    command += ["-kernel", "kernel", "-initrd", "initrd", "-snapshot", "-nic", f"user,model=virtio,{forwards}"]
    command += ["-append", f"root=/dev/vda rw console=ttyS0 quiet net.ifnames=0 {FAST_EMULATION}"]
    for file in "disk", disk:
        command += ["-drive", f"file={file},format=raw,if=virtio"]
    subprocess.Popen(command, cwd=prepared)


def has_hardware_kvm() -> bool:
    """Some virtual machines offer KVM without the processor's support, and then cannot boot an ordinary kernel."""
    flags = Path("/proc/cpuinfo").read_text().split()
    return os.access("/dev/kvm", os.W_OK) and ("vmx" in flags or "svm" in flags)


def volume(index: int) -> Object:
    """The disk of an assigner. It belongs to root, until the kubelet gives it to the pod's group."""
    node = {"key": "kubernetes.io/hostname", "operator": "Exists"}
    spec = {
        "capacity": {"storage": "10Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": f"/disks/{index}"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [node]}]}},
    }
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"disk-{index}"}, "spec": spec}


def write_second_disk(folder: Path, prepared: Path, program: Path) -> Path:
    files, disk = folder / "mnt", folder / "mnt.ext4"
    files.mkdir()
    for name in "kubelet", "kube-proxy", "coredns":
        shutil.copy(shutil.which(name) or name, files)
    shutil.copy(Path(__file__).with_name("boot"), files)
    shutil.copy(folder / "ca.pem", files)
    # The machine reaches our loopback address as 10.0.2.2.
    config = (folder / "kubeconfig").read_text().replace(str(folder), "/mnt").replace("127.0.0.1", "10.0.2.2")
    (files / "kubeconfig").write_text(config.replace("{server:", "{tls-server-name: 127.0.0.1, server:"))
    (files / "images.tar").write_bytes(chat_images(prepared / "python.tar", program))
    variables = os.environ | {"VERSION": "0.2.0", "SOURCE_DATE_EPOCH": "0"}
    subprocess.run([REPOSITORY / "deploy/image", program, program, files / "mandoline.tar"], env=variables, check=True)
    subprocess.run(["mke2fs", "-q", "-t", "ext4", "-d", files, disk, "2G"], check=True)
    return disk
