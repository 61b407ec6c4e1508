"""A new user of the project, who is not root and has few programs, and that user's terminals."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import threading
import time
from pathlib import Path

# Debian gives this id to no account, so the user owns no other files or processes.
USER_ID = 65123
# The base system consists of the programs of these packages, which every Debian installation has.
BASE_PACKAGES = ["bash", "coreutils", "dash", "grep", "sed"]
C_TOOLCHAIN = ["cc", "as", "ar", "ld"]
# The user inherits only the variables that say how this machine downloads crates.
NETWORK_VARIABLES = re.compile(r".*_proxy|SSL_CERT_.*|CARGO_(HTTP|NET)_.*", re.I)
# This timeout only ends a command that hangs. It must outlast a first build on a slow machine.
TIMEOUT_SECONDS = 40 * 60


def output_of(*command, **options):
    return subprocess.check_output(command, text=True, **options).strip()


class User:
    """A user whose home directory holds a Rust toolchain, a clone, and links to a few other programs."""

    def __init__(self, home):
        self.home = home
        self.clone = home / "kvstore"
        self.environment = {name: os.environ[name] for name in os.environ if NETWORK_VARIABLES.fullmatch(name)}
        self.environment.update(HOME=str(home), PATH=f"{home}/rust/bin:{home}/bin")

    def set_up(self, repository):
        """Creates or updates the clone, which includes the uncommitted changes to tracked files."""
        # This resets the clone and gives away every file, so it must not touch a directory with
        # other content.
        is_used = self.home.exists() and any(self.home.iterdir())
        assert not is_used or self.home.stat().st_uid == USER_ID, f"{self.home} is not empty; name a new directory"
        if is_used:
            # Git rejects a repository that belongs to another user.
            output_of("chown", "-R", "root", self.clone)
            # Git would otherwise rewrite each file whose owner has changed, and Cargo would rebuild it.
            output_of("git", "update-index", "-q", "--refresh", cwd=self.clone)
            output_of("git", "fetch", "--quiet", repository, cwd=self.clone)
            output_of("git", "reset", "--hard", "FETCH_HEAD", cwd=self.clone)
        else:
            output_of("git", "clone", "--quiet", "--no-hardlinks", repository, self.clone)
            # The toolchain may be in root's home directory, which the user cannot read.
            toolchain = Path(output_of("rustc", "--print", "sysroot"))
            for folder in ["bin", "lib"]:
                shutil.copytree(toolchain / folder, self.home / "rust" / folder, symlinks=True)

        changes = subprocess.check_output(["git", "diff-index", "--binary", "--patch", "HEAD"], cwd=repository)
        if changes:
            subprocess.run(["git", "apply", "--index"], input=changes, cwd=self.clone, check=True)
            author = ["-c", "user.name=New user", "-c", "user.email=user@example.org"]
            output_of("git", *author, "commit", "--message=Uncommitted changes", cwd=self.clone)

        self.home.chmod(0o755)
        output_of("chown", "-R", f"{USER_ID}:{USER_ID}", self.home)

    def set_programs(self, *names):
        """Puts these programs on the PATH. Its only others are the base system, Rust and the C toolchain."""
        files = map(Path, output_of("dpkg", "--listfiles", *BASE_PACKAGES).splitlines())
        base = [file.name for file in files if file.parent.name == "bin" and file.exists()]
        links = self.home / "bin"
        shutil.rmtree(links, ignore_errors=True)
        links.mkdir()
        for name in {*base, *C_TOOLCHAIN, *names}:
            program = shutil.which(name, path=os.defpath)
            assert program, f"{name} is not installed in {os.defpath}"
            (links / name).symlink_to(program)

    @contextlib.contextmanager
    def edit(self, path, old, new):
        """Replaces the first `old` in the clone's file `path` with `new`, and undoes that afterwards."""
        source = self.clone / path
        assert old in source.read_text(), f"{source} does not contain `{old}`"
        source.write_text(source.read_text().replace(old, new, 1))
        try:
            yield
        finally:
            self.run(f"git checkout {path}")

    def start(self, command):
        """Starts `command` in a new terminal, and returns the terminal."""
        return Terminal(self, command)

    def run(self, command, status=0, is_shown=False):
        """Runs `command`, checks its exit status, and returns its output, which `is_shown` also prints."""
        with Terminal(self, command, is_shown) as terminal:
            return terminal.wait_for_exit(status)


class Terminal(contextlib.AbstractContextManager):
    """A shell that runs one command in the clone. Leaving its `with` block kills all that it started."""

    def __init__(self, user, command, is_shown=False):
        print(f"$ {command}", flush=True)
        self.command = command
        self.began = time.monotonic()
        self.lines = []
        self.is_closed = False
        self.changed = threading.Condition()
        # As an argument, the command would make `pgrep -f` find this shell too.
        self.shell = subprocess.Popen(
            ["bash", "--norc", "-e", "-o", "pipefail", "-c", 'eval "$TYPED"'],
            env={**user.environment, "TYPED": command},
            cwd=user.clone,
            user=USER_ID,
            group=USER_ID,
            extra_groups=[],
            start_new_session=True,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            errors="replace",
        )
        self.reader = threading.Thread(target=self.read, args=[is_shown], daemon=True)
        self.reader.start()

    def read(self, is_shown):
        for line in self.shell.stdout:
            # Thousands of passed tests would bury the rest of the output.
            if is_shown and not line.endswith("... ok\n"):
                print(f"  | {line}", end="", flush=True)
            with self.changed:
                self.lines.append(line)
                self.changed.notify()
        with self.changed:
            self.is_closed = True
            self.changed.notify()

    def output(self):
        return "".join(self.lines)

    def describe(self, problem):
        return f"`{self.command}` {problem}. Its output ends with:\n" + "".join(self.lines[-40:])

    def type(self, line):
        print(f"  > {line}", flush=True)
        print(line, file=self.shell.stdin, flush=True)

    def wait_for(self, pattern, seconds=120):
        """Waits until the output matches the regular expression `pattern`, and returns the match."""
        with self.changed:
            self.changed.wait_for(lambda: self.is_closed or re.search(pattern, self.output()), seconds)
        match = re.search(pattern, self.output())
        assert match, self.describe(f"did not print {pattern!r}")
        return match

    def wait_for_exit(self, status=0, seconds=TIMEOUT_SECONDS):
        """Waits until the command exits, checks its exit status, and returns its output."""
        self.reader.join(seconds)
        assert self.is_closed, self.describe(f"did not exit within {seconds} s")
        before = os.times()
        actual = self.shell.wait()
        after = os.times()
        assert actual == status, self.describe(f"exited with status {actual} instead of {status}")
        cpu = after.children_user + after.children_system - before.children_user - before.children_system
        if cpu >= 2:
            print(f"  took {time.monotonic() - self.began:.0f} s, and {cpu:.0f} s of CPU time", flush=True)
        return self.output()

    def __exit__(self, *_):
        self.close()

    def close(self):
        """Kills the command and all that it started, unless it has exited."""
        if self.shell.returncode is not None:
            return
        os.killpg(self.shell.pid, signal.SIGKILL)
        self.shell.wait()
        # In a PID namespace, this process inherits the shell's children. Their ports are free once
        # they exit.
        with contextlib.suppress(ChildProcessError):
            while True:
                os.waitpid(-self.shell.pid, 0)
