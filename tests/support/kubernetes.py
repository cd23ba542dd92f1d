"""A Kubernetes of one node with dask-kubernetes' operator, for a process in `support.sandbox`.

etcd, the API server, the controllers, the scheduler, kubelet, kube-proxy, containerd and runc are
the real programs. Made up are the name server, S3, and the image, which shows this Python
environment read-only. The tests play a laptop that reaches only the API server and S3. They need
root and cgroups of version 1, and are skipped elsewhere.
"""

from __future__ import annotations

import ctypes
import hashlib
import json
import os
import shlex
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from urllib.request import Request, urlopen

from support import pacing
from support.cloud import run_shell, serve
from support.clusters import wait_until
from support.sandbox import CONTROLLERS, DEBIAN

IMAGE = "registry.example.org/dml:1"
NODE = "10.244.0.1"
PODS = "10.244.0.0/24"
SERVICES = "10.96.0.0/24"
API = "192.0.2.1"
LAPTOP = "192.0.2.2"
NOWHERE = "192.0.2.254"
TOKEN = "make-believe"
S3_PORT = 9000
FORBIDDEN_KEY = "forbidden"  # S3 refuses this access key
PATIENCE_S = 300.0
# The laptop and all pods have these variables.
ENVIRONMENT = {
    "AWS_ACCESS_KEY_ID": "testing",
    "AWS_SECRET_ACCESS_KEY": "testing",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_ENDPOINT_URL": f"http://{API}:{S3_PORT}",
    "DASK_DML__PREEMPTION__PROVIDER": "'none'",
    # These save the few cores of one machine.
    "DASK_DISTRIBUTED__WORKER__PROFILE__ENABLED": "False",
    "DASK_DISTRIBUTED__ADMIN__TICK__INTERVAL": "500ms",
    "DASK_DISTRIBUTED__ADMIN__TICK__LIMIT": "1h",
    "OMP_NUM_THREADS": "1",
}
# kubelet would set these for the whole machine. It is shown files of our own instead.
KERNEL_SETTINGS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "clusterDNS": [NODE],
    "clusterDomain": "cluster.local",
    "failSwapOn": False,
    "failCgroupV1": False,
    "oomScoreAdj": 0,
    "makeIPTablesUtilChains": False,
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "1Mi"},
    "volumePluginDir": "/run/volumes",
}
CONTAINERD = """version = 2
[plugins."io.containerd.internal.v1.opt"]
path = "/run/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example.org/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{bin_dir = "{plugins}", conf_dir = "{folder}/cni"}}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
base_runtime_spec = "{folder}/container.json"
"""
CLONE_NEWNET = 0x40000000
DNS_HEADER_BYTES = 12
DNS_NO_SUCH_NAME = 3
DNS_IPV4 = b"\0\1"
# An address record for the name of the question, which is valid for five seconds.
DNS_RECORD = bytes.fromhex("c00c 0001 0001 00000005 0004")


def wait_for(condition, what):
    """Wait for something whose check fails until a server is up."""

    def holds():
        with suppress(OSError, subprocess.CalledProcessError):
            return condition()
        return False

    wait_until(holds, what, deadline_s=PATIENCE_S, interval_s=0.5)


def locate_package(name):
    return Path(find_spec(name).origin).parent


class Kubernetes:
    """Starts the node, and moves the calling thread to the laptop. Pods can write to ``shared``."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.shared = folder / "shared"
        self.shared.mkdir()
        os.environ.update(ENVIRONMENT)
        self._isolate_node()
        self._start_control_plane()
        self._start_containerd()
        self._start_node()
        self._start_s3()
        self._start_operator()
        self._move_to_laptop()

    def ctl(self, line, text=None):
        """Run kubectl, with ``text`` as its input."""
        command = ["kubectl", *shlex.split(line)]
        return subprocess.check_output(command, input=text, text=True)

    def ask(self, path, body=None, method=None):
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
        content = None if body is None else json.dumps(body).encode()
        request = Request(f"https://{API}:6443{path}", content, headers, method=method)
        trusted = ssl.create_default_context(cafile=self._folder / "apiserver.crt")
        with urlopen(request, context=trusted, timeout=60) as answer:
            return json.load(answer)

    def list_pods(self, component="worker"):
        """Return the pods of a "worker", "scheduler" or "job-runner" that are not being deleted."""
        pods = self.ask(f"/api/v1/pods?labelSelector=dask.org/component={component}")["items"]
        return [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]

    def get_pod(self, worker_address):
        host = worker_address.rpartition("://")[2].partition(":")[0]
        return next(pod for pod in self.list_pods() if pod["status"].get("podIP") == host)

    def evict(self, pod):
        """Do what `kubectl drain` does: run the hook, send SIGTERM, and at last SIGKILL."""
        name = pod["metadata"]["name"]
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        self.ask(f"/api/v1/namespaces/default/pods/{name}/eviction", eviction)

    def delete(self, pod):
        """Delete a pod without a grace period."""
        self.ctl(f"delete pod {pod['metadata']['name']} --grace-period 0 --force")

    def go_dark(self, pod):
        """Lose all packets of a pod, as if its node were switched off. Nobody gets a reset."""
        rules = "; ".join(f"ip {end} {pod['status']['podIP']} drop" for end in ("saddr", "daddr"))
        chain = f"chain lose {{ type filter hook forward priority 0; {rules}; }}"
        run_shell(f"nsenter -n -t 1 nft 'table bridge dark {{ {chain}; }}'")

    def clear(self):
        """Remove all clusters and jobs, and end their pods."""
        self.ctl("delete daskjobs,daskclusters --all")
        self.ctl("delete deployments,pods -l dask.org/component --grace-period 0 --force")

    def _write(self, name, content):
        path = self._folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(content) if isinstance(content, Mapping | list) else content)

    def _start(self, line):
        command = shlex.split(line)
        with (self._folder / f"{command[0]}.log").open("w") as log:
            # The end of the sandbox ends it.
            subprocess.Popen(command, stdout=log, stderr=log, cwd=self._folder)

    def _isolate_node(self):
        is_in_sandbox = os.getppid() == 1 and "eth0" not in dict(socket.if_nameindex()).values()
        assert is_in_sandbox, "the following would change the machine"
        self._write("hosts", f"127.0.0.1 localhost\n{NODE} node\n")
        self._write("resolv.conf", "nameserver 127.0.0.1\n")
        run_shell(f"""
            cd {self._folder}; hostname node; mkdir -p lib log
            for name in hosts resolv.conf; do mount --bind $name /etc/$name; done
            for name in lib log; do mount --bind $name /var/$name; done
            mount -t tmpfs none /run
            umount -R /sys/fs/cgroup; mount -t sysfs none /sys; mount -t tmpfs none /sys/fs/cgroup
            for name in {" ".join(CONTROLLERS)}; do
                mkdir /sys/fs/cgroup/$name; mount -t cgroup -o $name cgroup /sys/fs/cgroup/$name
            done
            for name in vm kernel fs net/netfilter; do
                mount --bind -o ro /proc/sys/$name /proc/sys/$name
            done
            ip link set lo up; ip addr add {API}/32 dev lo
            ip link add pods address 02:00:00:00:00:01 type bridge; ip link set pods up
            ip addr add {NODE}/24 dev pods; ip route add {SERVICES} dev pods
            echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables  # of this network namespace
        """)
        for name, value in KERNEL_SETTINGS.items():
            self._write(name, f"{value}\n")
            run_shell(f"mount --bind {self._folder / name} /proc/sys/{name}")
        # This shares mounts among the containers. `unshare` has cut the tie to the outside.
        run_shell("mount --make-rshared /")

    def _start_control_plane(self):
        self._write("tokens", f"{TOKEN},admin,admin,system:masters\n")
        certificate = self._folder / "apiserver.crt"
        cluster = {"server": f"https://{API}:6443", "certificate-authority": str(certificate)}
        context = {"cluster": "own", "user": "own", "namespace": "default"}
        self._write(
            "kubeconfig",
            {
                "apiVersion": "v1",
                "kind": "Config",
                "current-context": "own",
                "clusters": [{"name": "own", "cluster": cluster}],
                "users": [{"name": "own", "user": {"token": TOKEN}}],
                "contexts": [{"name": "own", "context": context}],
            },
        )
        run_shell(f"openssl genrsa -out {self._folder}/accounts.key 2048")
        self._start("etcd --data-dir /run/etcd --unsafe-no-fsync")
        self._start(f"""kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir .
            --advertise-address {API} --token-auth-file tokens --authorization-mode RBAC
            --service-cluster-ip-range {SERVICES} --kubelet-preferred-address-types InternalIP
            --service-account-issuer https://kubernetes.default.svc
            --service-account-key-file accounts.key
            --service-account-signing-key-file accounts.key""")
        wait_for(lambda: self.ask("/api/v1/namespaces/default/services/kubernetes"), "an API")
        alone = "--kubeconfig kubeconfig --leader-elect=false --secure-port 0"
        self._start(f"""kube-controller-manager {alone} --root-ca-file apiserver.crt
            --flex-volume-plugin-dir volumes""")
        self._start(f"kube-scheduler {alone}")

    def _start_containerd(self):
        addresses = {"type": "host-local", "subnet": PODS, "routes": [{"dst": "0.0.0.0/0"}]}
        bridge = {"type": "bridge", "bridge": "pods", "isGateway": True, "ipam": addresses}
        self._write("cni/pods.conf", {"cniVersion": "1.0.0", "name": "pods", **bridge})
        settings = CONTAINERD.format(plugins=DEBIAN / "usr/lib/cni", folder=self._folder)
        self._write("containerd.toml", settings)

        container = json.loads(subprocess.check_output(["ctr", "oci", "spec"]))
        del container["process"]["rlimits"]
        repository = locate_package("dask_dml").parent
        read_only = sorted({"/usr", sys.base_prefix, sys.prefix, str(repository)})
        for path, access in [*((path, "ro") for path in read_only), (str(self.shared), "rw")]:
            mount = {"source": path, "destination": path, "type": "bind"}
            container["mounts"].append(mount | {"options": ["bind", access]})
        self._write("container.json", container)
        self._start("containerd --config containerd.toml")
        self._build_images()
        wait_for(Path("/run/containerd/containerd.sock").exists, "containerd listens")
        run_shell(f"ctr -n k8s.io images import {self._folder}/images.tar > /dev/null")

    def _build_images(self):
        for name in ("scheduler", "worker"):  # as in the Dockerfile
            self._write(f"root/opt/bin/dask-{name}", f'#!/bin/sh\nexec dask {name} "$@"\n')
        self._write("root/etc/passwd", "root:x:0:0::/root:/bin/sh\n")
        run_shell(f"""
            cd {self._folder}/root; chmod +x opt/bin/*; cp {shutil.which("busybox")} opt/
            mkdir root ../images; mkdir -m 1777 tmp; ln -s usr/bin usr/lib usr/lib64 .
            tar cf ../images/layer.tar .
        """)
        digest = hashlib.sha256((self._folder / "images/layer.tar").read_bytes()).hexdigest()
        variables = ENVIRONMENT | {
            "PATH": f"/opt/bin:{Path(sys.executable).parent}:/usr/bin",
            pacing.FOLDER_VARIABLE: self.shared,
        }
        configs = {
            "dml": {"Env": [f"{name}={value}" for name, value in variables.items()]},
            "pause": {"Entrypoint": ["/opt/busybox", "sleep", "1000000"]},
        }
        layers = {"type": "layers", "diff_ids": [f"sha256:{digest}"]}
        manifest = []
        for name, config in configs.items():
            image = {"architecture": "amd64", "os": "linux", "config": config, "rootfs": layers}
            self._write(f"images/{name}", image)
            tag = IMAGE.replace("dml", name)
            manifest.append({"Config": name, "RepoTags": [tag], "Layers": ["layer.tar"]})
        self._write("images/manifest.json", manifest)
        run_shell(f"cd {self._folder}/images; tar cf ../images.tar *")

    def _start_node(self):
        self._write("kubelet.json", KUBELET)
        self._start(f"""kubelet --config kubelet.json --kubeconfig kubeconfig --node-ip {NODE}
            --node-labels cloud.google.com/gke-spot=true""")
        self._start(f"""kube-proxy --kubeconfig kubeconfig --proxy-mode nftables
            --cluster-cidr {PODS} --oom-score-adj 0 --conntrack-max-per-core 0
            --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0""")
        server = socket.socket(type=socket.SOCK_DGRAM)
        server.bind((NODE, 53))
        threading.Thread(target=self._serve_names, args=[server], daemon=True).start()

    def _serve_names(self, server):
        while True:
            query, asker = server.recvfrom(512)
            server.sendto(self._resolve(query), asker)

    def _resolve(self, query):
        """Answer a DNS query for SERVICE.NAMESPACE.svc.cluster.local, in place of CoreDNS."""
        labels = []
        end = DNS_HEADER_BYTES
        while length := query[end]:
            labels.append(query[end + 1 : end + 1 + length].decode())
            end += 1 + length
        status = DNS_NO_SUCH_NAME
        record = b""
        if labels[2:] == ["svc", "cluster", "local"]:
            with suppress(OSError):
                service = self.ask(f"/api/v1/namespaces/{labels[1]}/services/{labels[0]}")
                status = 0
                if query[end + 1 : end + 3] == DNS_IPV4:
                    record = DNS_RECORD + socket.inet_aton(service["spec"]["clusterIP"])
        flags_and_counts = bytes([0x85, 0x80 | status, 0, 1, 0, bool(record), 0, 0, 0, 0])
        return query[:2] + flags_and_counts + query[DNS_HEADER_BYTES : end + 5] + record

    def _start_s3(self):
        from moto.server import create_backend_app

        s3 = create_backend_app("s3")

        def answer(request, start_response):
            if f"Credential={FORBIDDEN_KEY}/" not in request.get("HTTP_AUTHORIZATION", ""):
                return s3(request, start_response)
            start_response("403 Forbidden", [("Content-Type", "application/xml")])
            return [b"<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"]

        serve(API, S3_PORT, answer)
        urlopen(Request(f"http://{API}:{S3_PORT}/bucket", method="PUT")).close()

    def _start_operator(self):
        (definitions,) = locate_package("dask_kubernetes").glob("operator/deployment/helm/*/crds")
        self.ctl(f"create -f {definitions}")
        self.ctl("""create clusterrolebinding operator --clusterrole cluster-admin
            --serviceaccount default:default""")
        self.ctl(f"""create deployment operator --image {IMAGE} -- python -m kopf run
            -m dask_kubernetes.operator.controller --all-namespaces --standalone""")
        self.ctl(f"rollout status deployment operator --timeout {PATIENCE_S}s")
        wait_for(
            lambda: "authentication has finished" in self.ctl("logs deployment/operator"),
            "the operator has started",
        )
        threading.Thread(target=self._correct_phases, daemon=True).start()

    def _correct_phases(self):
        """On a busy machine, the operator's "Pending" can overwrite its "Running", for good."""
        running = shlex.quote(json.dumps({"status": {"phase": "Running"}}))
        while True:
            time.sleep(5)
            with suppress(OSError, subprocess.CalledProcessError):
                for cluster in self.ask("/apis/kubernetes.dask.org/v1/daskclusters")["items"]:
                    if cluster.get("status", {}).get("phase") == "Pending":
                        name = cluster["metadata"]["name"]
                        self.ctl(f"patch daskcluster {name} --type merge -p {running}")

    def _move_to_laptop(self):
        """Give this thread, and all that it starts, a network in which packets to pods vanish."""
        assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0
        run_shell(f"""
            ip link set lo up; ip link add wan type veth peer name laptop netns 1
            ip addr add {LAPTOP}/24 dev wan; ip link set wan up
            ip neigh add {NOWHERE} lladdr 02:00:00:00:00:02 dev wan
            ip route add default via {NOWHERE}
            nsenter -n -t 1 sh -ec 'ip link set laptop up; ip route add {LAPTOP} dev laptop'
        """)
