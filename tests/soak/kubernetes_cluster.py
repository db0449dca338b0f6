"""A real Kubernetes with one machine, for ``tests.soak.kubernetes``.

It consists of etcd, the API server, the controller manager, the scheduler, a kubelet, containerd and CoreDNS. They have
their own network, mounts, process table and control groups, and can't reach another network. There is no kube-proxy,
so only headless Services work.
"""

import json
import os
import resource
import secrets
import shlex
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from tests.faults import namespaces
from tests.waiting import LIMIT_S, wait_until

ADDRESS = "10.89.0.1"
SUBNET = "10.89.0.0/24"
CNI_PLUGINS = Path("/usr/lib/cni")
CGROUPS = Path("/sys/fs/cgroup")
CPU_SHARES = 8 * 1024  # By default, the whole cluster would compete for the CPU like one process.
DEBIAN_PACKAGES = {
    "containerd": "containerd",
    "runc": "runc",
    "buildah": "buildah",
    "busybox": "busybox-static",
    "ip": "iproute2",
    "openssl": "openssl",
    str(CNI_PLUGINS / "bridge"): "containernetworking-plugins",
}
CONDA_PACKAGES = {"kubelet": "kubernetes-server", "kubectl": "kubernetes-client", "etcd": "etcd", "coredns": "coredns"}
# The kubelet demands these values. It gets private copies, so that the kernel's settings stay as they are.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}


def obstacle() -> str | None:
    """Returns what this machine lacks to run the cluster, and how to get it, or None."""
    problems = []
    if packages := _missing(DEBIAN_PACKAGES):
        problems.append(f"programs are missing: apt-get install {packages}")
    if packages := _missing(CONDA_PACKAGES):
        problems.append(
            f"programs are missing: micromamba create -p FOLDER -c conda-forge {packages}; then add FOLDER/bin to PATH"
        )
    if "memory" not in _own_cgroups():
        problems.append("it needs cgroup v1: boot with systemd.unified_cgroup_hierarchy=0")
    return "\n".join(problems) or namespaces.obstacle()


def _missing(packages: Mapping[str, str]) -> str:
    return " ".join(package for program, package in packages.items() if shutil.which(program) is None)


def _own_cgroups() -> dict[str, Path]:
    """Returns the folders of this process's control groups of version 1, by controller."""
    entries = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    return {name: CGROUPS / name.removeprefix("name=") / path.lstrip("/") for _, name, path in entries if name}


class KubernetesCluster:
    """Runs the cluster until ``stack`` closes. Its files and logs are in ``folder``.

    ``images`` are archives in Docker's format, one of which has localhost/pause. Every container gets the folders of
    ``mounts`` read-only; it maps paths in the container to paths of this machine. There is one persistent volume.
    """

    def __init__(self, folder: Path, images: Sequence[Path], mounts: Mapping[Path, Path], stack: ExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self._kubeconfig = folder / "kubeconfig"
        self._variables = {
            **os.environ,
            "KUBECONFIG": str(self._kubeconfig),
            "KUBECACHEDIR": str(folder / "cache"),
            "CONTAINERD_NAMESPACE": "k8s.io",
        }
        self._daemons: dict[str, subprocess.Popen[bytes]] = {}
        folder.mkdir(mode=0o700)
        self._cgroups = {name: self._create_cgroup(name, parent) for name, parent in _own_cgroups().items()}
        self._init_pid = self._create_namespaces()
        self._prepare_machine()
        self._start_containerd(mounts)
        self._start_control_plane()
        for image in images:
            self.run(f"ctr images import {image}")
        self._start_kubelet()
        self._start_dns()
        self._create_volume()
        self._wait_for("kubectl get serviceaccount default")
        self._wait_for("kubectl wait --for condition=Ready node/machine --timeout 60s")

    def attempt(self, line: str, *, cwd: Path | None = None, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a line of the shell on the cluster's machine. The result's ``stdout`` includes stderr."""
        for name, daemon in self._daemons.items():
            assert daemon.poll() is None, f"{name} has ended:\n{(self._folder / f'{name}.log').read_text()[-2000:]}"
        return subprocess.run(
            self._command(line, cwd),
            env=self._variables,
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            timeout=LIMIT_S,
            check=False,
        )

    def run(self, line: str, *, cwd: Path | None = None, stdin: str = "") -> str:
        """Returns the output of a line of the shell, which must succeed."""
        done = self.attempt(line, cwd=cwd, stdin=stdin)
        assert done.returncode == 0, f"{line} has ended with {done.returncode}:\n{done.stdout}"
        return done.stdout

    def create(self, kind: str, name: str, spec: Mapping[str, Any]) -> None:
        document = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        self.run("kubectl create -f -", stdin=json.dumps(document))

    def _wait_for(self, line: str) -> None:
        wait_until(lambda: self.attempt(f"sleep 2; {line}").returncode == 0)

    def _command(self, line: str, cwd: Path | None = None) -> list[str]:
        enter = f"nsenter --target {self._init_pid} --net --uts --ipc --mount --pid --cgroup"
        return self._in_cgroups([*enter.split(), "sh", "-ec", f"cd {shlex.quote(str(cwd or self._folder))}; {line}"])

    def _in_cgroups(self, command: Sequence[str]) -> list[str]:
        joins = [f"echo $$ > {shlex.quote(str(group))}/cgroup.procs" for group in self._cgroups.values()]
        return ["sh", "-ec", "; ".join([*joins, 'exec "$@"']), "sh", *command]

    def _start(self, program: str, options: str) -> None:
        with (self._folder / f"{program}.log").open("w") as log:
            self._daemons[program] = subprocess.Popen(
                self._command(f"exec {program} {options}"),
                env=self._variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def _write(self, name: str, content: object) -> Path:
        """Writes a configuration file: a string as it is, and anything else as JSON, which is also valid YAML."""
        path = self._folder / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return path

    # ---- the machine -----------------------------------------------------------------------------

    def _create_cgroup(self, controllers: str, parent: Path) -> Path:
        """Creates a control group below that of this process, whose limits therefore still hold."""
        group = parent / f"zpala-kubernetes-{os.getpid()}"
        group.mkdir()
        self._stack.callback(wait_until, lambda: _remove_cgroup(group))
        if "cpuset" in controllers.split(","):
            for name in ("cpuset.cpus", "cpuset.mems"):
                (group / name).write_text((parent / name).read_text())
        if "cpu" in controllers.split(","):
            (group / "cpu.shares").write_text(str(CPU_SHARES))
        return group

    def _create_namespaces(self) -> int:
        """Starts the first process of the namespaces, and returns its pid.

        That process ends when its stdin closes, also if this program is killed. The kernel then ends all others.
        """
        unshare = ["unshare", "--net", "--uts", "--ipc", "--cgroup", "--pid", "--fork", "--mount-proc"]
        command = self._in_cgroups([*unshare, "bash", "-c", "echo ready; cat; exit"])
        self._stack.callback(lambda: [daemon.wait(LIMIT_S) for daemon in self._daemons.values()])
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
        self._stack.enter_context(process)
        assert process.stdout is not None
        assert process.stdout.readline(), "unshare has failed"
        return int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text())

    def _prepare_machine(self) -> None:
        lines = ["hostname machine", "mount --bind /dev/null /dev/kmsg", "mount -t sysfs -o ro none /sys"]
        lines += [f"mount -t tmpfs none {folder}" for folder in ("/run", "/var/log", "/var/lib", CGROUPS)]
        for controllers in self._cgroups:
            folder = CGROUPS / controllers.removeprefix("name=")
            lines += [f"mkdir {folder}", f"mount -t cgroup -o {controllers} none {folder}"]
        # Only the network's settings belong to the namespaces, so all others become read-only.
        lines += [f"mount --bind {folder} {folder}" for folder in ("/proc/sys", "/proc/sys/net")]
        lines.append("mount -o remount,bind,ro /proc/sys")
        for name, value in KERNEL_SETTINGS.items():
            copy = self._write(f"kernel/{Path(name).name}", f"{value}\n")
            lines.append(f"mount --bind {copy} /proc/sys/{name}")
        lines.append("mount --make-rshared /")  # unshare has already separated these mounts from those of the host.
        lines += ["ip link set lo up", "ip link add pods type bridge"]
        lines += [f"ip address add {ADDRESS}/24 dev pods", "ip link set pods up"]
        self.run("\n".join(lines))

    # ---- the parts of Kubernetes -----------------------------------------------------------------

    def _start_containerd(self, mounts: Mapping[Path, Path]) -> None:
        addresses = {"type": "host-local", "subnet": SUBNET, "gateway": ADDRESS}
        bridge = {"type": "bridge", "bridge": "pods", "ipam": addresses}
        network = self._write("cni/pods.conflist", {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]})
        container = {
            "ociVersion": "1.0.2",
            "process": {"cwd": "/"},
            "root": {"path": "rootfs"},
            "linux": {"namespaces": [{"type": name} for name in ("pid", "ipc", "uts", "mount", "network")]},
            "mounts": [
                {"destination": "/proc", "type": "proc", "source": "proc"},
                {"destination": "/dev", "type": "tmpfs", "source": "tmpfs", "options": ["mode=755"]},
                {"destination": "/dev/pts", "type": "devpts", "source": "devpts", "options": ["newinstance"]},
                {"destination": "/sys", "type": "sysfs", "source": "sysfs", "options": ["ro"]},
                *(
                    {"destination": str(target), "type": "bind", "source": str(source), "options": ["bind", "ro"]}
                    for target, source in mounts.items()
                ),
            ],
        }
        settings = f"""
            version = 2
            root = "{self._folder}/containerd"
            disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "localhost/pause:latest"
            restrict_oom_score_adj = true
            disable_apparmor = true
            cni = {{bin_dir = "{CNI_PLUGINS}", conf_dir = "{network.parent}"}}
            [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
            runtime_type = "io.containerd.runc.v2"
            base_runtime_spec = "{self._write("container.json", container)}"
        """
        self._start("containerd", f"--config {self._write('containerd.toml', settings)}")

    def _start_control_plane(self) -> None:
        token = secrets.token_hex()
        certificate = self._folder / "certificates/apiserver.crt"
        server = {"server": f"https://{ADDRESS}:6443", "certificate-authority": str(certificate)}
        client = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "admin", "user": {"token": token}}],
        }
        self._write(self._kubeconfig.name, client)
        self._write("users.csv", f"{token},admin,admin,system:masters\n")
        self.run("openssl genrsa -out accounts.key 2048")
        self._start("etcd", "--data-dir /var/lib/etcd")
        self._start(
            "kube-apiserver",
            f"--etcd-servers http://127.0.0.1:2379 --advertise-address {ADDRESS} --cert-dir {certificate.parent} "
            "--token-auth-file users.csv --kubelet-preferred-address-types InternalIP "
            "--service-cluster-ip-range 10.90.0.0/24 --service-account-issuer https://kubernetes.default.svc "
            "--service-account-key-file accounts.key --service-account-signing-key-file accounts.key",
        )
        self._wait_for("kubectl get --raw /readyz")
        options = f"--kubeconfig {self._kubeconfig} --leader-elect=false"
        self._start("kube-scheduler", options)
        self._start(
            "kube-controller-manager", f"{options} --root-ca-file {certificate} --flex-volume-plugin-dir /run/plugins"
        )

    def _start_kubelet(self) -> None:
        settings = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "address": ADDRESS,
            "clusterDNS": [ADDRESS],
            "clusterDomain": "cluster.local",
            "resolvConf": "",
            "volumePluginDir": "/run/plugins",
            "protectKernelDefaults": True,
            "makeIPTablesUtilChains": False,
            "failSwapOn": False,
            "oomScoreAdj": int(Path("/proc/self/oom_score_adj").read_text()),
            "maxOpenFiles": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
            "evictionHard": {"memory.available": "100Mi"},
            "imageGCHighThresholdPercent": 100,
        }
        files = f"--config {self._write('kubelet.yaml', settings)} --root-dir {self._folder}/kubelet"
        self._start("kubelet", f"--kubeconfig {self._kubeconfig} {files} --node-ip {ADDRESS}")

    def _start_dns(self) -> None:
        """Starts CoreDNS. As in the clusters of kubeadm, its answers may be 30 s old."""
        settings = f"""
            .:53 {{
                bind {ADDRESS}
                kubernetes cluster.local {{
                    kubeconfig {self._kubeconfig} test
                    ttl 30
                }}
                cache 30
            }}
        """
        self._start("coredns", f"-conf {self._write('Corefile', settings)}")

    def _create_volume(self) -> None:
        folder = self._folder / "volume"
        folder.mkdir()
        any_machine = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        spec = {
            "capacity": {"storage": "10Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(folder)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [any_machine]}},
        }
        self.create("PersistentVolume", "disk", spec)


def _remove_cgroup(group: Path) -> bool:
    """Removes a control group with those below it. Returns False if processes are still ending there."""
    with suppress(OSError):
        for folder, _, _ in os.walk(group, topdown=False):
            os.rmdir(folder)
    return not group.exists()
