"""The private namespaces of the test cluster. Whatever it starts, mounts or writes ends with their first process."""

from __future__ import annotations

import fcntl
import os
import socket
import struct
import subprocess
import sys
from pathlib import Path

STATE = Path("/run/cluster")
"""Configuration, data and logs, in memory."""
SCRATCH = ("/run", "/var/lib", "/var/log")
"""Replaced by empty folders, because the kubelet and containerd have fixed paths there."""
KUBELET_SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}
"""The machine-wide values that a kubelet requires. It gets plain files in their place."""


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


def unshare_command() -> list[str]:
    """The prefix of a command that runs in new namespaces. Exits if this machine does not allow them."""
    command = ["unshare", "--net", "--mount", "--pid", "--uts", "--ipc", "--fork", "--kill-child", "--mount-proc"]
    command += ["--propagation=private", *(["--map-root-user"] if os.geteuid() else [])]
    try:
        subprocess.run([*command, "true"], check=True, capture_output=True, text=True)
    except (OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"This machine does not allow private namespaces: {getattr(error, 'stderr', error)}")
    # The cluster also ends if this process is killed.
    return ["setpriv", "--pdeathsig", "KILL", *command]


def host_state() -> dict[str, object]:
    """What a node would change on its machine if it were not isolated."""
    sysctls = [
        *KUBELET_SYSCTLS,
        "net/ipv4/ip_forward",
        "net/ipv6/conf/all/forwarding",
        "net/netfilter/nf_conntrack_max",
    ]
    files = (Path("/proc/sys", name) for name in sysctls)
    cgroups = (folder for folder, _, _ in os.walk("/sys/fs/cgroup"))
    return {str(file): file.read_text() for file in files if file.exists()} | {
        "cgroups": sorted(folder for folder in cgroups if "kube" in folder or "k8s" in folder)
    }


def enter() -> None:
    """Prepare new namespaces, as their first process: scratch folders, and loopback as the only network."""
    if os.getpid() != 1 or Path("/proc/net/route").read_text().splitlines()[1:]:
        sys.exit("Not in new namespaces: run scripts/test-kubernetes")
    for folder in SCRATCH:
        # The size is only what the node reports as its disk: it must cover the pods' ephemeral-storage requests.
        run("mount", "--no-mtab", "--types", "tmpfs", "--options", "size=1t,mode=755", "tmpfs", folder)
    (STATE / "tmp").mkdir(parents=True)
    with socket.socket() as handle:
        set_flags, up = 0x8914, 1  # SIOCSIFFLAGS and IFF_UP, so that the API server alone needs no iproute2
        fcntl.ioctl(handle, set_flags, struct.pack("16sH22x", b"lo", up))


def protect_host() -> None:
    """Make cgroups and all sysctls but those of this network namespace read-only, and hide the kernel's log."""
    sysctls = [folder for folder in Path("/proc/sys").iterdir() if folder.name != "net"]
    for folder in sysctls:
        run("mount", "--bind", "--options", "ro", folder, folder)
    for name, value in KUBELET_SYSCTLS.items():
        stand_in = STATE / name.replace("/", ".")
        stand_in.write_text(f"{value}\n")
        run("mount", "--bind", stand_in, f"/proc/sys/{name}")
    mounts = (line.split() for line in Path("/proc/self/mounts").read_text().splitlines())
    system = [path for _, path, kind, *_ in mounts if Path(path).is_relative_to("/sys") or kind.startswith("cgroup")]
    for mount in system:
        run("mount", "--options", "remount,bind,ro", mount)
    if Path("/dev/kmsg").exists():
        run("mount", "--bind", "/dev/null", "/dev/kmsg")
    for path in [*system, *sysctls]:
        if not os.statvfs(path).f_flag & os.ST_RDONLY:
            sys.exit(f"This machine does not allow the test cluster: {path} cannot be made read-only")
    run("mount", "--make-rshared", "/")  # among the pods only: the link to the machine's mounts is already cut
