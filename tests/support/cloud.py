"""A laptop beside an emulated cloud, whose VMs are Linux namespaces. Nothing has a route out.

moto provides EC2, IAM and S3. Each instance runs the command of the `docker run` line in its user
data, with this Python instead of a container, and shuts down when that ends. It has a public and a
private address, of which the laptop reaches only the first. A metadata service gives it a role and
spot notices. Security groups are not enforced, but `Cloud.list_forbidden` applies their rules.
"""

from __future__ import annotations

import base64
import io
import ipaddress
import json
import logging
import os
import runpy
import shlex
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections import Counter
from contextlib import suppress
from pathlib import Path
from urllib.parse import parse_qs

import psutil
import pytest

from support.clusters import wait_until
from support.metadata import as_iso

LAPTOP = "203.0.113.7"  # also the address of AWS
METADATA = "169.254.169.254"
REGION = "eu-central-1"
PROGRAMS = Path(sys.prefix) / "debian"  # where `make test-deployments` unpacks sshd
LIMIT_S = 850
MAX_USER_DATA_BYTES = 16_384
UNSHARE = [
    "unshare",
    "--net",
    "--mount",
    "--uts",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
]
EVERYWHERE = {
    "AWS_ENDPOINT_URL": f"http://{LAPTOP}:5000",
    "AWS_DEFAULT_REGION": REGION,
    "PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin",
    "PYTHONPATH": str(Path(__file__).parents[1]),
    # These spare the few cores of one machine.
    "DASK_DISTRIBUTED__WORKER__PROFILE__ENABLED": "False",
    "DASK_DISTRIBUTED__ADMIN__TICK__INTERVAL": "500ms",
    "OMP_NUM_THREADS": "1",
}
NETWORK = f"""
ip link set lo up
ip link add switch address 02:00:00:00:00:01 type bridge
ip link set switch up
ip addr add {LAPTOP}/24 dev switch
ip addr add {METADATA}/32 dev switch
for reachable in 54.0.0.0/8 10.0.0.0/24; do ip route add $reachable dev switch src {LAPTOP}; done
ip neigh add 203.0.113.254 lladdr 02:00:00:00:00:02 dev switch
ip route add default via 203.0.113.254
echo "127.0.0.1 localhost $(hostname)" > hosts
echo "{LAPTOP} aws" >> hosts
echo "nameserver 127.0.0.1" > resolv.conf
for file in hosts resolv.conf; do mount --bind $file /etc/$file; done
"""
BOOT = """
echo; read plugged; exec >{name}.log 2>&1
hostname {name}; ip link set lo up; ip link set eth0 up
ip addr add {private}/32 dev eth0; ip addr replace {public}/32 dev eth0
ip route add default dev eth0 src {private}
for outside in 54.0.0.0/8 {outside}; do ip route add $outside dev eth0 src {public}; done
mkdir -p {name}/class/dmi/id; cd {name}; export HOME=$PWD TMPDIR=$PWD
echo 'Amazon EC2' > class/dmi/id/sys_vendor; mount --bind class /sys/class
"""
UBUNTU = {
    "ami_id": "ami-00000001",
    "owner_id": "099720109477",
    "name": "ubuntu/images/hvm-ssd/ubuntu-focal-20.04-amd64-server-1",
    "description": "",
    "public": True,
    "state": "available",
}


def in_cloud(scenario):
    """Make a test of a function that takes a `Cloud`. It runs in a process of its own."""

    @pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces need root")
    def test(tmp_path):
        # The user's own credentials and proxies stay outside.
        laptop = {"HOME": str(tmp_path), "AWS_ACCESS_KEY_ID": "x", "AWS_SECRET_ACCESS_KEY": "x"}
        limit = ["setpriv", "--pdeathsig", "KILL", *UNSHARE, "timeout", "-s", "KILL", str(LIMIT_S)]
        call = [sys.executable, "-u", "-m", __name__, scenario.__code__.co_filename]
        subprocess.run(
            [*limit, *call, scenario.__name__], cwd=tmp_path, env=EVERYWHERE | laptop, check=True
        )

    test.scenario = scenario
    return test


def run_shell(lines):
    subprocess.run(["sh", "-ec", lines], check=True)


def is_listening(host, port):
    with suppress(OSError), socket.create_connection((host, port), 1):
        return True
    return False


class VM:
    def __init__(self, name, private, public, command, environment):
        self.name = name
        self.private = private
        self.public = public
        self.deadline_s = None
        boot = BOOT.format(**vars(self), outside=f"{LAPTOP} {METADATA}")
        self._process = subprocess.Popen(
            [*UNSHARE, "sh", "-ec", boot + command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=environment,
        )
        self._process.stdout.readline()
        run_shell(f"ip link add {name} type veth peer name eth0 netns {self._process.pid}")
        run_shell(f"ip link set {name} master switch up")
        self._process.stdin.write(b"\n")
        self._process.stdin.close()

    @property
    def is_on(self):
        return self._process.poll() is None

    def kill_worker(self):
        """Kill the process that the nanny has started."""
        for process in psutil.Process(self._process.pid).children(recursive=True):
            if "--multiprocessing-fork" in process.cmdline():
                process.kill()

    def go_dark(self):
        """Lose all packets. Nobody gets a reset, and the VM runs on."""
        subprocess.run(["ip", "link", "set", self.name, "nomaster"], check=False)

    def power_off(self):
        if self.is_on:
            self.go_dark()
            self._process.kill()
            self._process.wait()

    def give_notice(self, seconds):
        self.deadline_s = time.time() + seconds
        threading.Timer(seconds, self.power_off).start()

    def list_incoming(self):
        """Return the source address and the port of each connection that the VM has accepted."""
        command = ["nsenter", "--net", "--target", str(self._process.pid), "ss", "-Htan4"]
        rows = list(map(str.split, subprocess.check_output(command, text=True).splitlines()))
        ports = {local.split(":")[1] for state, _, _, local, _ in rows if state == "LISTEN"}
        return {
            (peer.split(":")[0], int(local.split(":")[1]))
            for state, _, _, local, peer in rows
            if state == "ESTAB" and local.split(":")[1] in ports
        }


class Cloud:
    """The bucket s3://bucket and the instance profile "dml-worker" exist."""

    def __init__(self):
        import boto3

        self.vms = []
        self.environment = dict(EVERYWHERE)  # of the VMs that boot from now on
        self.boot_command = ""  # what they run first
        self.refusals = {}  # maps actions of EC2 to an HTTP status and an error code
        self.may_role_read = True
        self.n_requests = Counter()  # by action of EC2
        self.max_running = 0
        self._instances = {}
        run_shell(NETWORK)
        Path("amis.json").write_text(json.dumps([UBUNTU]))
        os.environ["MOTO_AMIS_PATH"] = "amis.json"
        from moto.server import DomainDispatcherApplication, create_backend_app

        self._moto = DomainDispatcherApplication(create_backend_app)
        serve(LAPTOP, 5000, self._answer_as_aws)
        serve(METADATA, 80, self._answer_as_metadata)
        location = {"LocationConstraint": REGION}
        boto3.client("s3").create_bucket(Bucket="bucket", CreateBucketConfiguration=location)
        boto3.client("iam").create_instance_profile(InstanceProfileName="dml-worker")
        self.ec2 = boto3.client("ec2")
        threading.Thread(target=self._follow_instances, daemon=True).start()

    def find(self, address):
        host = address.rpartition("://")[2].partition(":")[0]
        return next(vm for vm in reversed(self.vms) if host in (vm.private, vm.public))

    def list_running(self):
        """Return the instances that cost money, by their IDs."""
        running = [{"Name": "instance-state-name", "Values": ["running"]}]
        reservations = self.ec2.describe_instances(Filters=running)["Reservations"]
        return {each["InstanceId"]: each for group in reservations for each in group["Instances"]}

    def list_forbidden(self, connections, group):
        """Return the pairs of a source and a port that a security group would have blocked."""
        (description,) = self.ec2.describe_security_groups(GroupIds=[group])["SecurityGroups"]
        # As on AWS, a rule that names a group covers only the private addresses of its members.
        members = [each["PrivateIpAddress"] for each in self.list_running().values()]

        def allows(rule, source, port):
            networks = [each["CidrIp"] for each in rule["IpRanges"]]
            if any(each["GroupId"] == group for each in rule["UserIdGroupPairs"]):
                networks += members
            address = ipaddress.ip_address(source)
            is_listed = any(address in ipaddress.ip_network(each) for each in networks)
            return is_listed and rule["FromPort"] <= port <= rule["ToPort"]

        rules = description["IpPermissions"]
        return {each for each in connections if not any(allows(rule, *each) for rule in rules)}

    def start_ssh_hosts(self, hosts):
        """Start VMs with sshd, and give the laptop's user a key to them."""
        import asyncssh

        keys = Path(".ssh").absolute()
        keys.mkdir()
        key = asyncssh.generate_private_key("ssh-ed25519")
        key.write_private_key(keys / "id_ed25519")
        key.write_public_key(keys / "authorized_keys")
        (keys / "id_ed25519").chmod(0o600)
        (keys / "known_hosts").write_bytes(b"* " + key.export_public_key())
        variables = " ".join(f'"{name}={value}"' for name, value in self.environment.items())
        (keys / "sshd_config").write_text(
            f"HostKey {keys}/id_ed25519\nAuthorizedKeysFile {keys}/authorized_keys\n"
            "StrictModes no\nPidFile none\nPermitUserRC no\n"
            f"SetEnv {variables} TMPDIR={keys.parent}\n"
        )
        Path("passwd").write_text(
            f"root:*:0:0::{keys.parent}:/bin/sh\nsshd:*:99:99::/:/bin/false\n"
        )
        run_shell("mount --bind passwd /etc/passwd; mount -t tmpfs none /run; mkdir /run/sshd")
        libraries = ":".join(map(str, PROGRAMS.glob("**/lib/*-linux-gnu")))
        sshd = f"LD_LIBRARY_PATH={libraries} {PROGRAMS}/usr/sbin/sshd -D -e -f {keys}/sshd_config"
        for host in hosts:
            self._start_vm(host, host, sshd)
            wait_until(lambda host=host: is_listening(host, 22), "sshd listens")

    def _start_vm(self, private, public, command):
        self.vms.append(VM(f"vm{len(self.vms)}", private, public, command, self.environment))
        return self.vms[-1]

    def _follow_instances(self):
        while True:
            running = self.list_running()
            self.max_running = max(self.max_running, len(running))
            for name in running.keys() - self._instances.keys():
                self._instances[name] = self._boot(running[name])
            for name, vm in self._instances.items():
                if name not in running:
                    vm.power_off()
                elif not vm.is_on and "TerminateInstances" not in self.refusals:
                    self.ec2.terminate_instances(InstanceIds=[name])
            time.sleep(2)

    def _boot(self, instance):
        import yaml

        reply = self.ec2.describe_instance_attribute(
            InstanceId=instance["InstanceId"], Attribute="userData"
        )
        user_data = base64.b64decode(reply["UserData"]["Value"])
        assert len(user_data) <= MAX_USER_DATA_BYTES
        (line,) = (each for each in yaml.safe_load(user_data)["runcmd"] if "docker run" in each)
        words = shlex.split(line)
        command = f"{self.boot_command}\n{shlex.join(words[words.index('env') :])}"
        return self._start_vm(instance["PrivateIpAddress"], instance["PublicIpAddress"], command)

    def _answer_as_aws(self, request, start_response):
        if request["REMOTE_ADDR"] != LAPTOP and not self.may_role_read:
            start_response("403 Forbidden", [])
            return [b"<Error><Code>AccessDenied</Code><Message>Access Denied</Message></Error>"]
        if "/ec2/" in request.get("HTTP_AUTHORIZATION", ""):
            body = request["wsgi.input"].read(int(request["CONTENT_LENGTH"]))
            request["wsgi.input"] = io.BytesIO(body)
            (action,) = parse_qs(body.decode())["Action"]
            self.n_requests[action] += 1
            if action in self.refusals:
                status, code = self.refusals[action]
                start_response(f"{status} Refused", [])
                error = f"<Error><Code>{code}</Code><Message>refused</Message></Error>"
                return [f"<Response><Errors>{error}</Errors></Response>".encode()]
        return self._moto(request, start_response)

    def _answer_as_metadata(self, request, start_response):
        role = dict.fromkeys(["AccessKeyId", "SecretAccessKey", "Token"], "emulated")
        answers = {
            "token": "token",
            "security-credentials": "role",
            "role": json.dumps(role | {"Expiration": as_iso(time.time() + 20_000)}),
        }
        if deadline_s := self.find(request["REMOTE_ADDR"]).deadline_s:
            answers["instance-action"] = json.dumps(
                {"action": "terminate", "time": as_iso(deadline_s)}
            )
        answer = answers.get(Path(request["PATH_INFO"]).name, "")
        start_response("200 OK" if answer else "404 Not Found", [])
        return [answer.encode()]


def serve(host, port, application):
    from werkzeug.serving import make_server

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = make_server(host, port, application, threaded=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def main(module_path, name):
    assert os.getppid() == 1, "this must run in a namespace, which ends all its processes"
    try:
        runpy.run_path(module_path)[name].scenario(Cloud())
    except Exception:  # noqa: BLE001 - exiting normally would wait for the cluster
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
