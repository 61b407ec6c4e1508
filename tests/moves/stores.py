"""Starts etcd and kvstore, and moves between them as docs/operating/moving.md does. Files are in the current directory."""

import http.client
import json
import os
import random
import re
import shutil
import signal
import socket
import ssl
import subprocess
import time
from base64 import b64decode
from contextlib import ExitStack, suppress
from pathlib import Path

TIMEOUT_SECONDS = 180
PASSWORD = "secret"
PASSWORD_HASH = "$2b$04$cG45wujW5xS/ilPsNsIIou2.nOZD2cVcydbPaGOyusoUCJI1vd5iG"
ACCESS_FILE = f"""user = [
    {{ name = "root", password_hash = "{PASSWORD_HASH}", admin = true }},
    {{ name = "app", password_hash = "{PASSWORD_HASH}", write = ["/service/"] }},
]"""
# etcd and the gateways get the same options.
SERVER_TLS = "--cert-file=pki/etcd/server.crt --key-file=pki/etcd/server.key"
CA, CLIENT = "pki/etcd/ca.crt", "pki/apiserver-etcd-client"
PORTS = iter(random.sample(range(15000, 30000), 15000))

broken_promises = []


def expect(condition, failure):
    """Records a broken promise. The run continues, and fails at its end."""
    if not condition:
        broken_promises.append(failure)


def free_port():
    for port in PORTS:
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


def shell(command):
    result = subprocess.run(command, shell=True, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    if result.returncode != 0:
        raise OSError(f"`{command}` exited with {result.returncode}:\n{result.stdout}")
    return result.stdout


def wait_until(description, condition):
    """Returns the first true result of `condition`. An `OSError` counts as false."""
    deadline, last_error = time.monotonic() + TIMEOUT_SECONDS, None
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except OSError as error:
            last_error = error
        time.sleep(0.05)
    raise AssertionError(f"timed out waiting for {description}") from last_error


def create_certificates():
    # Without an address and a version, kubeadm looks for a default route and asks the internet.
    Path("kubeadm.yaml").write_text(
        "apiVersion: kubeadm.k8s.io/v1beta4\nkind: InitConfiguration\n"
        "localAPIEndpoint: {advertiseAddress: 192.0.2.1}\nnodeRegistration: {name: test}\n---\n"
        "apiVersion: kubeadm.k8s.io/v1beta4\nkind: ClusterConfiguration\n"
        f"kubernetesVersion: v1.34.0\ncertificatesDir: {Path.cwd()}/pki\n"
    )
    for certificate in "etcd-ca", "etcd-server", "apiserver-etcd-client":
        shell(f"kubeadm init phase certs {certificate} --config kubeadm.yaml")


class Process:
    """A command whose output is appended to logs/NAME.log. It is killed when `stack` is closed."""

    def __init__(self, stack, name, command, **options):
        self.log = Path(f"logs/{name}.log")
        with self.log.open("a") as log:
            self.offset = log.tell()
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "start_new_session": True} | options
            self.popen = subprocess.Popen(f"exec {command}", shell=True, **options)
        stack.callback(self.stop, signal.SIGKILL)

    def is_running(self):
        return self.popen.poll() is None

    def output(self):
        return self.log.read_bytes()[self.offset :].decode(errors="replace")

    def wait_for(self, text):
        wait_until(f"'{text}' in {self.log}", lambda: text in self.output() or not self.is_running())
        assert text in self.output(), f"{self.popen.args} exited:\n{self.output()[-2000:]}"
        return self

    def stop(self, number):
        self.popen.send_signal(number)
        self.popen.wait()


class Http:
    """One connection to a server. It does not retry, and raises `OSError` for every failure."""

    def __init__(self, url, token=None):
        self.headers = {"Content-Type": "application/json"} | ({"Authorization": token} if token else {})
        scheme, address = url.split("://")
        if scheme == "https":
            context = ssl.create_default_context(cafile=CA)
            context.load_cert_chain(f"{CLIENT}.crt", f"{CLIENT}.key")
            self.connection = http.client.HTTPSConnection(address, timeout=TIMEOUT_SECONDS, context=context)
        else:
            self.connection = http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)

    def open(self, path, body=None):
        method, text = ("GET", None) if body is None else ("POST", json.dumps(body).encode())
        try:
            self.connection.request(method, path, text, self.headers)
            response = self.connection.getresponse()
        except (OSError, http.client.HTTPException) as error:
            self.connection.close()
            raise OSError(repr(error)) from error
        if response.status >= 300:
            raise OSError(f"status {response.status}: {response.read().decode().strip()}")
        return response

    def call(self, path, body=None):
        return json.load(self.open(path, body))

    def metric(self, pattern):
        """Returns the values of the series whose names match `pattern`."""
        text = self.open("/metrics").read().decode()
        return [float(value) for value in re.findall(rf"^(?:{pattern})(?:\{{.*\}})? (\S+)$", text, re.MULTILINE)]


class Etcd:
    """An etcd cluster. Shell commands start and stop its members, so that `--stop-etcd` can do it too."""

    KILL = "pids=$(cat etcd-*.pid) && rm etcd-*.pid && kill -KILL $pids"

    def __init__(self, stack, size=3, tls="", has_users=False):
        self.tls, self.has_users = tls, has_users
        scheme = "https" if tls else "http"
        self.urls, self.private = ([f"{scheme}://127.0.0.1:{free_port()}" for _ in range(size)] for _ in range(2))
        self.peers = [f"http://127.0.0.1:{free_port()}" for _ in range(size)]
        self.client_options = f"--cacert={CA} --cert={CLIENT}.crt --key={CLIENT}.key" if tls else ""
        self.root_options = self.client_options + (f" --user=root:{PASSWORD}" if has_users else "")
        stack.callback(subprocess.run, self.KILL, shell=True, stderr=subprocess.DEVNULL)
        self.start(self.urls)
        if has_users:
            self.add_users(self.urls[0])

    def member_options(self, index):
        cluster = ",".join(f"etcd-{number}={url}" for number, url in enumerate(self.peers))
        return (
            f"--name=etcd-{index} --data-dir=etcd-{index} --initial-cluster={cluster} "
            f"--initial-advertise-peer-urls={self.peers[index]}"
        )

    def start_command(self, urls):
        # The lock makes a member wait until its killed predecessor has exited.
        return "; ".join(
            f"flock --no-fork etcd-{index}.lock etcd {self.member_options(index)} {self.tls} "
            f"--listen-peer-urls={self.peers[index]} --listen-client-urls={url} "
            f"--advertise-client-urls={self.urls[index]} --quota-backend-bytes={8 << 30} "
            f"--experimental-watch-progress-notify-interval=5s >>logs/etcd-{index}.log 2>&1 & echo $! >etcd-{index}.pid"
            for index, url in enumerate(urls)
        )

    def start(self, urls):
        shell(self.start_command(urls))
        for url in urls:
            wait_until(f"etcd at {url}", lambda: Http(url).call("/v3/maintenance/status", {}).get("leader"))

    def add_users(self, url):
        for command in (
            f"user add root:{PASSWORD}", "role add root", "user grant-role root root",
            f"user add app:{PASSWORD}", "role add app", "user grant-role app app",
            "role grant-permission app --prefix readwrite /service/", "auth enable",
        ):
            shell(f"etcdctl --endpoints={url} {self.client_options} {command}")

    def contents(self, url, revision=0):
        """Returns the revision, all pairs at that revision, and the granted TTLs by lease id, of etcd or a gateway."""
        login = {"name": "root", "password": PASSWORD}
        server = Http(url, Http(url).call("/v3/auth/authenticate", login)["token"] if self.has_users else None)
        keys = server.call("/v3/kv/range", {"key": "AA==", "range_end": "AA==", "revision": revision})
        leases = server.call("/v3/lease/leases", {}).get("leases", [])
        ttls = {lease["ID"]: server.call("/v3/lease/timetolive", lease).get("grantedTTL") for lease in leases}
        return revision or keys["header"]["revision"], keys["kvs"], ttls

    def revisions_by_key(self):
        """Returns the mod revisions in the store that serves the public addresses."""
        return {b64decode(pair["key"]).decode(): pair["mod_revision"] for pair in self.contents(self.urls[0])[1]}


class Move:
    """A new kvstore cluster that is to replace `etcd`, with a standby gateway for each member."""

    def __init__(self, stack, etcd, size=3):
        self.stack, self.etcd = stack.enter_context(ExitStack()), etcd
        self.stack.callback(shutil.rmtree, "data", ignore_errors=True)
        ports = [str(free_port()) for _ in range(size)]
        for number, port in enumerate(ports, 1):
            peers = "--peers=" + ",".join(other for other in ports if other != port) if size > 1 else ""
            Process(self.stack, f"node-{number}", f"kvstore --id={number} --port={port} {peers}")
        self.cluster = "--port=" + ",".join(ports)
        self.stores = f"{self.cluster} --from={','.join(etcd.urls)} {etcd.root_options}"
        wait_until("kvstore's leader", lambda: shell(f"kv_client {self.cluster} scan --count"))
        Path("access.toml").write_text(ACCESS_FILE)
        os.chmod("access.toml", 0o600)
        options = f"--standby --advertise={','.join(etcd.urls)} --watch-progress-notify-interval=5s"
        self.gateways = [
            self.start_gateway(f"gateway-{index}", url, options).wait_for("standing by")
            for index, url in enumerate(etcd.urls)
        ]

    def start_gateway(self, name, url, options=""):
        options += f" {self.etcd.tls}" + (" --access=access.toml" if self.etcd.has_users else "")
        return Process(self.stack, name, f"kv_gateway {self.cluster} --listen={url.split('://')[1]} {options}")

    def follow(self):
        self.follower = Process(self.stack, "follow", f"kv_gateway move follow {self.stores}").wait_for("caught up")

    def lag(self):
        """Returns an upper limit of the lag in revisions. The lag in `kv_client status` can be a second old."""
        applied = json.loads(shell(f"kv_client {self.cluster} --json scan absent --count"))["revision"]
        return int(Http(self.etcd.urls[0]).call("/v3/kv/range", {"key": "AA=="})["header"]["revision"]) - applied

    def switch(self):
        """Puts kvstore in charge, and returns the output of the switch."""
        etcd, options = self.etcd, f"--stop-etcd='{Etcd.KILL}'"
        if etcd.has_users:
            restart = f"{Etcd.KILL}; {etcd.start_command(etcd.private)}"
            options = f"--stop-etcd='{restart}' --private={','.join(etcd.private)}"
        output = shell(f"kv_gateway move switch {self.stores} {options}")
        with open("logs/switch.log", "a") as log:
            log.write(output)
        assert "kvstore is in charge" in output and "warning" not in output, output
        expect(self.follower.popen.wait(TIMEOUT_SECONDS) == 0, f"`move follow` failed:\n{self.follower.output()}")
        if etcd.has_users:
            shell(Etcd.KILL)
        return output

    def go_back(self):
        """Restores etcd from kvstore, checks that they are equal, and returns the numbers of keys and leases."""
        etcd, private = self.etcd, self.etcd.private[0]
        gateway = self.start_gateway("gateway-private", private).wait_for("listening on")
        for public in self.gateways:
            public.popen.terminate()
        for public in self.gateways:
            assert public.popen.wait(TIMEOUT_SECONDS) == 0, public.output()
        shell(f"etcdctl --endpoints={private} {etcd.root_options} snapshot save back.db")
        revision, pairs, ttls = etcd.contents(private)
        gateway.stop(signal.SIGTERM)
        self.stack.close()

        # etcd 3.4 has no etcdutl.
        tool = "etcdutl" if Path(shutil.which("etcd")).with_name("etcdutl").exists() else "etcdctl"
        for index in range(len(etcd.urls)):
            shutil.rmtree(f"etcd-{index}")
            shell(f"{tool} snapshot restore back.db {etcd.member_options(index)}")
        if etcd.has_users:
            # The snapshot has no users, so clients must not reach etcd until they are added again.
            etcd.start(etcd.private)
            etcd.add_users(private)
            shell(Etcd.KILL)
        etcd.start(etcd.urls)
        # A snapshot adds one empty revision.
        _, restored_pairs, restored_ttls = etcd.contents(etcd.urls[0], int(revision) + 1)
        assert restored_pairs == pairs, f"etcd's keys differ from kvstore's at revision {revision}"
        # Clients may already have been granted more leases.
        assert restored_ttls.items() >= ttls.items(), f"etcd has the leases {restored_ttls}, but kvstore had {ttls}"
        return len(pairs), len(ttls)
