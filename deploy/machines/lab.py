"""Boots Debian machines with systemd, each in its own namespaces and cgroups.

The machines share the host's kernel and page cache, so a power failure here loses no unsynced write. The simulator
tests that.
"""

import os
import shlex
import shutil
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from pathlib import Path
from tempfile import TemporaryFile

ROOT = Path(__file__).resolve().parents[2]
# The limit for every wait that is not measured.
TIMEOUT_SECONDS = 300
WORKSTATION = 100
# These units would act on the host's kernel, or only use time.
MASKED_UNITS = """
    systemd-sysctl.service systemd-binfmt.service proc-sys-fs-binfmt_misc.automount systemd-modules-load.service
    systemd-random-seed.service systemd-pstore.service systemd-logind.service getty.target console-getty.service
    apt-daily.timer apt-daily-upgrade.timer fstrim.timer e2scrub_all.timer e2scrub_reap.service dev-hugepages.mount
    sys-kernel-debug.mount sys-kernel-tracing.mount sys-kernel-config.mount sys-fs-fuse-connections.mount
    systemd-journald-audit.socket
""".split()
ENVIRONMENT = "HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive".split()
STARTED = time.monotonic()


class CommandError(OSError):
    """A command exited with a status other than 0."""


def step(description):
    """Prints a line of progress."""
    print(f"{time.monotonic() - STARTED:5.0f} s  {description}", flush=True)


def print_table(rows):
    """Prints dictionaries with the same keys, which become the headings."""
    lines = [list(rows[0]), *([str(cell) for cell in row.values()] for row in rows)]
    widths = [max(map(len, column)) for column in zip(*lines)]
    print("", *("  ".join(map(str.rjust, line, widths)) for line in lines), "", sep="\n", flush=True)


def shell(script):
    """Runs `script` on the host's file system, and returns its stdout."""
    result = subprocess.run(["bash", "-eo", "pipefail", "-c", script], text=True, capture_output=True)
    if result.returncode != 0:
        raise CommandError(f"`{script}` exited with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout


@cache
def fetched(name):
    """Returns the directory of `.ci/fetch NAME`. A lab has no network, so `run` must have fetched NAME already."""
    # After Ctrl-C, `check_output` would kill the script before it has removed its temporary files.
    with subprocess.Popen([ROOT / ".ci/fetch", name], text=True, stdout=subprocess.PIPE) as fetch:
        directory = fetch.stdout.read().strip()
    assert fetch.returncode == 0, f"`.ci/fetch {name}` exited with {fetch.returncode}"
    return Path(directory)


def wait_until(description, condition, interval=0.2):
    """Returns the first true result of `condition`, polled every `interval` seconds. An `OSError` counts as false."""
    deadline, last_error = time.monotonic() + TIMEOUT_SECONDS, None
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except OSError as error:
            last_error = error
        time.sleep(interval)
    raise AssertionError(f"timed out waiting for {description}") from last_error


def in_parallel(function, items):
    """Calls `function` with each item, each on its own thread, and returns the results in order."""
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(function, items))


def current_cgroups():
    """Returns this process's directory in each cgroup v1 hierarchy."""
    entries = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    return [Path(f"/sys/fs/cgroup/{name.removeprefix('name=')}{path}") for _, name, path in entries if name]


def create_cgroups(parents, name):
    """Creates the cgroup `name` in each of `parents`, and returns the directories."""
    for parent in parents:
        (parent / name).mkdir(exist_ok=True)
        # A new cpuset accepts no process until it has CPUs and memory.
        for file in "cpuset.cpus", "cpuset.mems":
            if (parent / file).exists():
                (parent / name / file).write_text((parent / file).read_text())
    return [parent / name for parent in parents]


def remove_cgroups(cgroups):
    """Removes `cgroups` and their descendants, as soon as their processes have exited."""

    def remove(cgroup):
        for directory, _, _ in os.walk(cgroup, topdown=False):
            os.rmdir(directory)
        return True

    for cgroup in cgroups:
        wait_until(f"the processes in {cgroup} to exit", lambda: remove(cgroup))


def in_cgroups(cgroups):
    """Returns the arguments that make the command after them run in `cgroups`."""
    # Moving the shell's only thread through `tasks` is much faster than moving its process through
    # `cgroup.procs`.
    moves = "".join(f"echo 0 >{shlex.quote(str(cgroup))}/tasks; " for cgroup in cgroups)
    return ["sh", "-ec", moves + 'exec "$@"', "sh"]


class Machine:
    """A machine with the address 10.0.0.`number`. `pid` is the pid of its systemd, or `None` while it is off."""

    def __init__(self, lab, number):
        self.lab, self.number, self.pid = lab, number, None
        self.name, self.address = f"machine-{number}", f"10.0.0.{number}"
        self.disk = lab.directory / self.name

    def power_on(self, has_cluster=True):
        """Boots the machine from its disk, and waits until systemd has started its units.

        A node's unit is not ready until it serves, so without a cluster this waits only until the unit has begun to start.
        """
        name = self.name
        # The other machines keep the MAC address in their ARP caches across this machine's reboots.
        shell(f"""
            ip netns add {name}
            ip link add {name} master switch up type veth peer name eth0 netns {name}
            ip -n {name} link set eth0 address 02:00:00:00:00:{self.number:02x} up
            ip -n {name} address add {self.address}/24 dev eth0
            ip -n {name} route add default via 10.0.0.254
            ip netns exec {name} sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'""")
        self.cgroups = create_cgroups(self.lab.cgroups, name)
        namespaces = f"nsenter --net=/run/netns/{name} unshare --mount --pid --uts --ipc --cgroup --fork".split()
        boot = [ROOT / "deploy/machines/boot", name, self.disk, self.lab.layers]
        with (self.lab.logs / f"{name}.boot").open("a") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.process = subprocess.Popen(in_cgroups(self.cgroups) + namespaces + boot, **streams)

        def systemd():
            assert self.process.poll() is None, f"{name} did not boot:\n{Path(log.name).read_text()}"
            return int(shell(f"pgrep --parent {self.process.pid} --exact systemd"))

        self.pid = wait_until(f"systemd on {name}", systemd)
        state = "systemctl is-system-running --wait" if has_cluster else "systemctl is-active kvstore"
        wait_until(f"{name} to boot", lambda: self.run(f"{state} || true").strip() in ("running", "degraded", "activating"))

    def power_off(self):
        """Cuts the power. The link fails first, so that no other machine sees a connection close."""
        shell(f"ip link set {self.name} down")
        os.kill(self.pid, signal.SIGKILL)
        self._release()

    def reboot(self, has_cluster=True):
        """Shuts the machine down in an orderly way, and boots it again."""
        # For systemd, this signal means the same as `systemctl reboot`.
        os.kill(self.pid, signal.SIGRTMIN + 5)
        self._release()
        self.power_on(has_cluster)

    def replace(self):
        """Boots a new machine with an empty disk in place of this one."""
        if self.pid:
            self.power_off()
        shutil.rmtree(self.disk)
        self.power_on()

    def _release(self):
        self.process.wait(TIMEOUT_SECONDS)
        self.pid = None
        shell(f"ip link delete {self.name}; ip netns delete {self.name}")
        remove_cgroups(self.cgroups)

    def start(self, script, **options):
        """Starts `script` in bash, as root in /root, and returns its `Popen`, which gets `options`."""
        assert self.pid, f"{self.name} is off"
        # systemd removes empty cgroups that it does not know, so commands share the cgroups of the
        # machine's root.
        enter = in_cgroups(self.cgroups) + f"nsenter --target {self.pid} -m -u -i -n -p -C -r -w".split()
        bash = ["/usr/bin/env", "-i", "-C", "/root", *ENVIRONMENT, "bash", "-eo", "pipefail", "-c", script]
        return subprocess.Popen(enter + bash, **{"text": True, "stdin": subprocess.DEVNULL} | options)

    def attempt(self, script, timeout=TIMEOUT_SECONDS):
        """Runs `script` until its first failing command, and returns its `CompletedProcess`. `timeout` is in seconds."""
        # With pipes, a command that the script leaves in the background would delay the result.
        with TemporaryFile("w+", errors="replace") as stdout, TemporaryFile("w+", errors="replace") as stderr:
            process = self.start(script, stdout=stdout, stderr=stderr)
            with suppress(subprocess.TimeoutExpired):
                process.wait(timeout)
            stdout.seek(0)
            stderr.seek(0)
            result = subprocess.CompletedProcess(script, process.returncode, stdout.read(), stderr.read())
        output = result.stdout + result.stderr
        with (self.lab.logs / "commands").open("a") as log:
            log.write(f"{time.strftime('%T')} {self.name}# {script.strip()}\n{output[-20_000:]}\n")
        assert result.returncode is not None, f"on {self.name}, `{script}` did not finish:\n{output}"
        return result

    def run(self, script, timeout=TIMEOUT_SECONDS):
        """Runs `script`, and returns its stdout. Raises `CommandError` if one of its commands fails."""
        result = self.attempt(script, timeout)
        if result.returncode != 0:
            output = result.stdout + result.stderr
            raise CommandError(f"on {self.name}, `{script}` exited with {result.returncode}:\n{output}")
        return result.stdout

    def path(self, path):
        """Returns the host's name for `path` on this machine, which is absolute or relative to /root."""
        return Path(f"/proc/{self.pid}/root{Path('/root') / path}")

    def write(self, path, text):
        """Writes the file `path`, and creates its directory if necessary."""
        self.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.path(path).write_text(text)

    def copy_in(self, source, path="."):
        """Copies the host's file or directory `source` to `path`, as `cp -a` does."""
        subprocess.run(["cp", "-a", source, self.path(path)], check=True)


class Lab:
    """A switch at 10.0.0.254 and the machines on it. The process must have its own network and mount namespaces.

    `directory` is scratch space, and `logs` is kept. `build` is like the checkout's `build` after `make deb`. The
    `workstation` has a copy of it in /root. Every machine can `ssh` to every other as root.
    """

    def __init__(self, directory, logs, build):
        self.directory, self.logs, self.build = directory, logs, build
        self.cgroups, self.machines = current_cgroups(), {}
        shell("""
            mount -t tmpfs tmpfs /run
            ip link set lo up
            ip link add switch address 02:00:00:00:00:fe up type bridge
            ip address add 10.0.0.254/24 dev switch
            filter=/proc/sys/net/bridge/bridge-nf-call-iptables
            [ ! -e $filter ] || echo 0 >$filter""")
        self.layers = f"{self._create_settings_layer()}:{fetched('machine')}/root"
        self.workstation = self.boot(WORKSTATION)
        self.workstation.copy_in(build, "build")

    def _create_settings_layer(self):
        layer = self.directory / "settings"
        hosts = "".join(f"10.0.0.{number} machine-{number}\n" for number in range(1, WORKSTATION + 1))
        files = {
            "etc/machine-id": "",
            "etc/hosts": f"127.0.0.1 localhost\n{hosts}",
            "etc/resolv.conf": "nameserver 10.0.0.254\n",
            "etc/apt/apt.conf.d/lab": 'APT::Get::Assume-Yes "true";\n',
            "etc/ssh/sshd_config.d/lab.conf": "UsePAM no\nKexAlgorithms curve25519-sha256\n",
            "root/.ssh/config": "StrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nLogLevel ERROR\n",
        }
        for name, text in files.items():
            (layer / name).parent.mkdir(parents=True, exist_ok=True)
            (layer / name).write_text(text)
        shell(f"""
            cd {layer}
            ssh-keygen -q -t ed25519 -N '' -f root/.ssh/id_ed25519
            cp root/.ssh/id_ed25519.pub root/.ssh/authorized_keys
            mkdir -p usr/local/bin etc/systemd/system/{{multi-user,sockets}}.target.wants
            cp {fetched("etcd")}/bin/* {fetched("tools")}/bin/kube{{adm,let,ctl}} usr/local/bin
            cd etc/systemd/system
            for unit in {" ".join(MASKED_UNITS)}; do ln -s /dev/null $unit; done
            # These devices hide the links in the layer below, which disables the engines until a
            # test needs them.
            for link in multi-user.target.wants/{{containerd,docker}}.service sockets.target.wants/docker.socket; do
                mknod $link c 0 0
            done""")
        return layer

    def boot(self, number):
        """Boots a new machine at 10.0.0.`number`, and returns it. `number` ranges from 1 to 99."""
        assert number not in self.machines
        self.machines[number] = Machine(self, number)
        self.machines[number].power_on()
        return self.machines[number]

    def save_journals(self):
        """Writes the journal of each running machine to `logs`."""
        for machine in self.machines.values():
            if machine.pid:
                with (self.logs / f"{machine.name}.journal").open("w") as log:
                    machine.start("journalctl --output short-precise", stdout=log).wait()
