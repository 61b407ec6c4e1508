//! Runs containers without a container engine, using the same kernel features as one.
//!
//! - An [`Image`] is the file system that the Dockerfile produces, but with the test build's
//!   binaries.
//! - A [`Network`] is a private network with a DNS server whose records the test sets.
//! - A [`Host`] has an address and a host name on a network.
//! - A [`Container`] runs on a host as PID 1, on a read-only copy of the image and as its user.
//!
//! Everything lives in private namespaces, so tests can run in parallel and the machine is not
//! changed. Each namespace is held by a process that reads a pipe from the test, so it disappears
//! even if the test is killed. There are no cgroup limits and no seccomp filter.

use std::collections::BTreeMap;
use std::env;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Lines, Write};
use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, bail, ensure};
use kvstore_testkit::setup::{self, ChildGuard, ProcessOutput, eventually};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// The address of each network's router and DNS server.
const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 1);

/// The `PATH` that container engines set if the image has none.
const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Runs as PID 1 of a new container, mounts its file systems, and executes its command.
/// Arguments: DIRECTORY [SOURCE TARGET MODE]... -- COMMAND...
const CONTAINER_INIT: &str = r#"
set -e
# /proc is still the machine's, so this is the id by which the test knows this process.
read -r pid _ </proc/self/stat
echo "$pid" >"$1/pid"
root=$1/root
shift
mount --bind "$root" "$root"
mkdir "$root/proc"
mount -t proc proc "$root/proc"
while [ "$1" != -- ]; do
    if [ -d "$1" ]; then mkdir -p "$root$2"; else install -D /dev/null "$root$2"; fi
    mount --bind -o "$3" "$1" "$root$2"
    shift 3
done
shift
mount -o remount,bind,ro "$root"
exec "$@"
"#;

/// Skips the calling test unless this machine can run the sandbox.
pub fn require() {
    let tools = ["unshare", "nsenter", "setpriv", "ip", "dnsmasq", "strip", "dpkg-query"];
    tools.into_iter().for_each(kvstore_testkit::require_program);
    let attempt = Command::new("unshare").args(["--net", "--mount", "true"]).output();
    let is_permitted = attempt.is_ok_and(|output| output.status.success());
    if !is_permitted {
        kvstore_testkit::skip("creating namespaces needs root");
    }
}

/// Returns the absolute path of a file, given its path in the repository.
pub fn repository_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("a workspace").join(path)
}

/// Runs a command to completion and returns its stdout. Fails unless it exits with code 0.
pub fn output_of(command: &mut Command) -> Result<String> {
    let output =
        command.stdin(Stdio::null()).output().with_context(|| format!("cannot run {command:?}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}: {stderr}", output.status);
    Ok(String::from_utf8(output.stdout)?)
}

/// The file system and settings of the Dockerfile's image.
pub struct Image {
    directory: TempDir,
    working_directory: String,
    /// The command of a container that sets none.
    default_command: Vec<String>,
}

impl Image {
    /// Assembles the image with the script that the Dockerfile runs, and with etcd's tools from the
    /// `PATH`. Fails on an instruction that the sandbox does not implement.
    pub fn build() -> Result<Image> {
        let mut image = Image {
            directory: TempDir::new()?,
            working_directory: "/".to_owned(),
            default_command: Vec::new(),
        };
        let dockerfile = fs::read_to_string(repository_path("deploy/container/Dockerfile"))?;
        let (_, stage) = dockerfile.split_once("\nFROM scratch\n").context("no last stage")?;
        for line in stage.lines() {
            match line.split_once(' ') {
                Some(("WORKDIR", path)) => image.working_directory = path.to_owned(),
                Some(("CMD", words)) => image.default_command = serde_json::from_str(words)?,
                Some(("COPY", "--from=build /image /") | ("EXPOSE", _)) => {}
                _ => bail!("the sandbox does not implement `{line}`"),
            }
        }
        let etcdutl = kvstore_testkit::find_program("etcdutl").context("etcdutl is not in PATH")?;
        let mut assemble = Command::new(repository_path("deploy/container/assemble-root"));
        assemble.args([
            setup::program().with_file_name(""),
            etcdutl.with_file_name(""),
            image.root(),
        ]);
        output_of(&mut assemble)?;
        Ok(image)
    }

    /// Returns the directory that holds the image's files.
    pub fn root(&self) -> PathBuf {
        self.directory.path().join("root")
    }
}

/// A set of namespaces with its own network devices, host name, `/etc/hosts` and
/// `/etc/resolv.conf`.
struct Namespaces {
    /// Exits when its stdin is closed.
    holder: Child,
    /// Holds `hosts` and `resolv.conf`.
    etc: TempDir,
}

impl Namespaces {
    /// Creates the namespaces. `options` are further options for `unshare`.
    fn new(options: &[&str], name: &str, address: Ipv4Addr) -> Result<Namespaces> {
        const SCRIPT: &str = r#"
            set -e
            echo "$1" >/proc/sys/kernel/hostname
            mount --bind "$2/hosts" /etc/hosts
            mount --bind "$2/resolv.conf" /etc/resolv.conf
            ip link set lo up
            echo ready
            exec cat"#;
        let etc = TempDir::new()?;
        fs::write(etc.path().join("hosts"), format!("127.0.0.1 localhost\n{address} {name}\n"))?;
        fs::write(etc.path().join("resolv.conf"), format!("nameserver {ROUTER}\n"))?;
        let mut command = Command::new("unshare");
        command.args(["--net", "--uts", "--mount"]).args(options);
        command.args(["sh", "-c", SCRIPT, "sh", name]).arg(etc.path());
        let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let ready = BufReader::new(holder.stdout.take().context("no stdout")?).lines().next();
        let namespaces = Namespaces { holder, etc };
        ensure!(ready.is_some(), "cannot create the namespaces of {name}");
        Ok(namespaces)
    }

    /// Returns the option that makes `nsenter` enter the namespace in the given file of
    /// `/proc/PID/ns`.
    fn option(&self, option: &str, file: &str) -> String {
        format!("--{option}=/proc/{}/ns/{file}", self.holder.id())
    }

    fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("setpriv");
        // Variables such as `http_proxy` describe the machine's network, not this one.
        command.env_clear().envs(env::var_os("PATH").map(|path| ("PATH", path)));
        command.args(["--pdeathsig", "KILL", "nsenter", "--net", "--uts", "--mount"]);
        command.arg(format!("--target={}", self.holder.id())).arg(program);
        command
    }

    fn shell(&self, script: &str) -> Result<()> {
        output_of(self.command("sh").args(["-ec", script])).map(drop)
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        // `wait` closes the holder's stdin first.
        let _ = self.holder.wait();
    }
}

/// A private IPv4 network. Packets to an address whose host was dropped are discarded without an
/// error.
///
/// Create it on a thread that outlives it, because the DNS server exits with that thread.
pub struct Network {
    dns: Mutex<DnsServer>,
    /// Includes a PID namespace. The kernel kills all containers when its holder exits.
    router: Arc<Namespaces>,
    last_address: AtomicU32,
}

impl Network {
    /// Creates a network without hosts or DNS records.
    pub fn new() -> Result<Network> {
        let router = Namespaces::new(&["--pid", "--fork"], "router", ROUTER)?;
        router.shell(&format!(
            "ip link add name switch address {} up type bridge
             ip address add {ROUTER}/16 dev switch
             cd /proc/sys/net/ipv4
             echo 1 >ip_forward
             echo 0 | tee conf/all/send_redirects conf/switch/send_redirects",
            mac_address(ROUTER)
        ))?;
        let dns = Mutex::new(DnsServer::start(&router)?);
        Ok(Network {
            dns,
            router: Arc::new(router),
            last_address: AtomicU32::new(ROUTER.to_bits()),
        })
    }

    /// Adds a host with an address that was never used, but no DNS record.
    pub fn add_host(&self, name: &str) -> Result<Host> {
        let address = Ipv4Addr::from_bits(self.last_address.fetch_add(1, Ordering::Relaxed) + 1);
        self.add_host_at(address, name)
    }

    /// Like `add_host`, but reuses the address of a host that was dropped.
    pub fn add_host_at(&self, address: Ipv4Addr, name: &str) -> Result<Host> {
        let namespaces = Namespaces::new(&[], name, address)?;
        let link = link_name(address);
        let mac = mac_address(address);
        let pid = namespaces.holder.id();
        // All traffic passes through the router, whose permanent neighbour entry outlives the host.
        // Without it, a failed ARP request would report the host as unreachable.
        self.router.shell(&format!(
            "ip link add name {link} up master switch type veth \
                 peer name eth0 address {mac} netns {pid}
             ip neighbour replace {address} lladdr {mac} dev switch nud permanent"
        ))?;
        namespaces.shell(&format!(
            "ip address add {address}/32 dev eth0
             ip link set eth0 up
             ip route add default via {ROUTER} dev eth0 onlink"
        ))?;
        Ok(Host { name: name.to_owned(), address, namespaces, router: Arc::clone(&self.router) })
    }

    /// Makes the fully qualified `name` resolve to `addresses` from now on, or to NXDOMAIN if there
    /// are none.
    pub fn set_dns(&self, name: &str, addresses: &[Ipv4Addr]) -> Result<()> {
        self.dns.lock().expect("no panic while setting a record").set(name, addresses)
    }

    /// Returns a command that runs one of the machine's programs on the router, from where it
    /// reaches every host. The program starts as root in `/`, with only `PATH` set, and is killed
    /// when the thread that spawned it exits.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        self.router.command(program)
    }
}

fn mac_address(address: Ipv4Addr) -> String {
    let [a, b, c, d] = address.octets();
    format!("02:00:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
}

fn link_name(address: Ipv4Addr) -> String {
    format!("veth{:08x}", address.to_bits())
}

/// A dnsmasq process that serves exactly `records`.
struct DnsServer {
    process: ChildGuard,
    log: Lines<BufReader<ChildStderr>>,
    file: PathBuf,
    records: BTreeMap<String, Vec<Ipv4Addr>>,
}

impl DnsServer {
    fn start(router: &Namespaces) -> Result<DnsServer> {
        let file = router.etc.path().join("records");
        fs::write(&file, "")?;
        let mut command = router.command("dnsmasq");
        command.args([
            "--no-daemon",
            "--conf-file=/dev/null",
            "--no-resolv",
            "--no-hosts",
            "--local=/#/",
        ]);
        command.arg("--log-facility=/dev/null").arg(format!("--addn-hosts={}", file.display()));
        let mut process = ChildGuard(command.stderr(Stdio::piped()).spawn()?);
        let log = BufReader::new(process.0.stderr.take().context("no stderr")?).lines();
        let mut server = DnsServer { process, log, file, records: BTreeMap::new() };
        server.wait_until_loaded()?;
        Ok(server)
    }

    fn set(&mut self, name: &str, addresses: &[Ipv4Addr]) -> Result<()> {
        self.records.insert(name.to_owned(), addresses.to_vec());
        let lines = self.records.iter().flat_map(|(name, addresses)| {
            addresses.iter().map(move |address| format!("{address} {name}\n"))
        });
        fs::write(&self.file, lines.collect::<String>())?;
        kill_process(Pid::from_child(&self.process.0), Signal::HUP)?;
        self.wait_until_loaded()
    }

    fn wait_until_loaded(&mut self) -> Result<()> {
        let loaded = format!("read {}", self.file.display());
        let mut last_line = String::new();
        while !last_line.contains(&loaded) {
            last_line =
                self.log.next().with_context(|| format!("dnsmasq exited: {last_line}"))??;
        }
        Ok(())
    }
}

/// A network namespace with one address and a host name. Dropping it disconnects it from the
/// network: drop it after its containers for an orderly shutdown, or before them for a power
/// failure.
pub struct Host {
    name: String,
    address: Ipv4Addr,
    namespaces: Namespaces,
    router: Arc<Namespaces>,
}

impl Host {
    /// Returns the host's address.
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Adds a line to the host's `/etc/hosts`.
    pub fn add_name(&self, name: &str, address: &str) -> Result<()> {
        let mut file =
            File::options().append(true).open(self.namespaces.etc.path().join("hosts"))?;
        Ok(writeln!(file, "{address} {name}")?)
    }

    /// Like [`Network::command`], but runs the program on this host.
    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        self.namespaces.command(program)
    }

    /// Starts a container, and returns once its program has been executed or it has exited. If the
    /// files are given, the container reads from `stdin`, and writes to `stdout` instead of its
    /// log.
    pub fn start(
        &self,
        image: &Image,
        spec: &ContainerSpec,
        stdin: Option<File>,
        stdout: Option<File>,
    ) -> Result<Container> {
        let directory = TempDir::new()?;
        let root = directory.path().join("root");
        output_of(Command::new("cp").args(["--archive", "--link"]).arg(image.root()).arg(&root))?;
        let defaults = [("PATH", DEFAULT_PATH), ("HOSTNAME", &self.name)];
        let mut environment =
            BTreeMap::from(defaults.map(|(name, value)| (name.into(), value.into())));
        environment.extend(spec.environment.clone());
        let user = spec.user;

        let mut command = Command::new("nsenter");
        command.args([self.namespaces.option("net", "net"), self.namespaces.option("uts", "uts")]);
        command.arg(self.router.option("pid", "pid_for_children"));
        // This shell stays outside the new PID namespace, and turns death by signal N into exit
        // code 128 + N.
        command.args(["unshare", "--mount", "--pid", "sh", "-c", r#""$@"; exit"#, "sh"]);
        command.args(["sh", "-c", CONTAINER_INIT, "sh"]).arg(directory.path());
        for mount in self.standard_mounts().iter().chain(&spec.mounts) {
            command.arg(&mount.source).arg(&mount.target).arg(if mount.read_only {
                "ro"
            } else {
                "rw"
            });
        }
        command.args(["--", "setpriv", "--no-new-privs", "env", "--ignore-environment"]);
        command.args(environment.iter().map(|(name, value)| format!("{name}={value}")));
        // Changing to a user other than root drops all capabilities.
        command.args(["unshare", &format!("--setuid={user}"), &format!("--setgid={user}")]);
        command.arg("--root").arg(&root);
        command.arg("--wd").arg(&image.working_directory);
        command.args(if spec.command.is_empty() { &image.default_command } else { &spec.command });

        let log = File::create(directory.path().join("log"))?;
        command.stdin(stdin.map_or_else(Stdio::null, Stdio::from));
        let mut process = command.stdout(stdout.unwrap_or(log.try_clone()?)).stderr(log).spawn()?;
        let pid = eventually("the start of a container", || match process.try_wait() {
            Ok(None) => executed_pid(directory.path()).map(Some),
            _ => Some(None),
        })?;
        Ok(Container { name: self.name.clone(), process, pid, directory, user, environment })
    }

    /// Returns the files that a container engine mounts into every container.
    fn standard_mounts(&self) -> [Mount; 4] {
        let etc = self.namespaces.etc.path();
        [
            Mount::read_only(etc.join("hosts"), "/etc/hosts"),
            Mount::read_only(etc.join("resolv.conf"), "/etc/resolv.conf"),
            Mount::writable("/dev/null", "/dev/null"),
            Mount::writable("/dev/urandom", "/dev/urandom"),
        ]
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // The kernel would delete the link only some time after the last process has left the
        // namespace.
        let _ = self.router.shell(&format!("ip link delete {}", link_name(self.address)));
    }
}

/// Returns the id of a container's PID 1 if it has executed one of the image's programs.
fn executed_pid(directory: &Path) -> Option<Pid> {
    let pid = fs::read_to_string(directory.join("pid")).ok()?.strip_suffix('\n')?.parse().ok()?;
    let running = fs::metadata(format!("/proc/{pid}/exe")).ok()?;
    let mut programs = fs::read_dir(directory.join("root/usr/local/bin")).ok()?.flatten();
    let is_running =
        |file: fs::Metadata| (file.dev(), file.ino()) == (running.dev(), running.ino());
    programs.any(|program| program.metadata().is_ok_and(is_running)).then(|| Pid::from_raw(pid))?
}

/// A file or directory of the machine that is mounted into a container. It keeps its owner and
/// mode.
#[derive(Clone, Debug)]
pub struct Mount {
    pub source: PathBuf,
    pub target: String,
    pub read_only: bool,
}

impl Mount {
    /// Returns a read-only mount of `source` at `target`.
    pub fn read_only(source: impl Into<PathBuf>, target: &str) -> Mount {
        Mount { source: source.into(), target: target.to_owned(), read_only: true }
    }

    /// Returns a writable mount of `source` at `target`.
    pub fn writable(source: impl Into<PathBuf>, target: &str) -> Mount {
        Mount { read_only: false, ..Mount::read_only(source, target) }
    }
}

/// The settings of a container.
#[derive(Clone, Debug, Default)]
pub struct ContainerSpec {
    /// The id of its user and group.
    pub user: u32,
    /// The program and its arguments. If this is empty, the image's command runs.
    pub command: Vec<String>,
    /// All variables except `PATH` and `HOSTNAME`.
    pub environment: BTreeMap<String, String>,
    /// Mounted in this order.
    pub mounts: Vec<Mount>,
}

/// A running or exited container. Dropping it kills it, and prints its log, which the test harness
/// shows if the test fails.
pub struct Container {
    name: String,
    /// Exits after PID 1, with its exit code.
    process: Child,
    /// PID 1 as the machine sees it, or `None` if it exited before `start` returned.
    pid: Option<Pid>,
    directory: TempDir,
    user: u32,
    environment: BTreeMap<String, String>,
}

impl Container {
    /// Returns everything that the container has written to stdout and stderr.
    pub fn log(&self) -> String {
        let bytes = fs::read(self.directory.path().join("log")).expect("the log exists");
        String::from_utf8_lossy_owned(bytes)
    }

    /// Waits until the log contains `text`.
    pub fn wait_for_log(&self, text: &str) -> Result<()> {
        eventually(&format!("`{text}` in the log of {}", self.name), || {
            self.log().contains(text).then_some(())
        })
    }

    /// Returns the exit code, which is 128 + N after signal N, or `None` if the container is
    /// running.
    pub fn exit_code(&mut self) -> Option<i32> {
        let status = self.process.try_wait().expect("the process is a child")?;
        // The outer shell has no exit code only if the kernel killed it together with the network.
        Some(status.code().unwrap_or(128 + Signal::KILL.as_raw()))
    }

    /// Waits until the container exits, and returns its exit code.
    pub fn wait(&mut self) -> Result<i32> {
        eventually(&format!("the exit of {}", self.name), || self.exit_code())
    }

    /// Sends a signal to PID 1, unless it has exited.
    pub fn signal(&mut self, signal: Signal) {
        if let (None, Some(pid)) = (self.exit_code(), self.pid) {
            // This fails only if the process has just exited.
            let _ = kill_process(pid, signal);
        }
    }

    /// Sends SIGTERM, waits until the container exits, and returns its exit code.
    pub fn stop(&mut self) -> Result<i32> {
        self.signal(Signal::TERM);
        self.wait()
    }

    /// Runs one of the image's programs in the container, with its user and environment, like
    /// `docker exec`. The status is not 0 if the container has exited.
    pub fn exec<A: AsRef<OsStr>>(&self, words: &[A]) -> Result<ProcessOutput> {
        let mut command = Command::new("nsenter");
        command.env_clear().envs(&self.environment);
        command.arg(format!("--target={}", Pid::as_raw(self.pid)));
        command.args(["--net", "--uts", "--mount", "--pid", "--root", "--wd"]);
        command
            .args([format!("--setuid={}", self.user), format!("--setgid={}", self.user)])
            .args(words);
        setup::run(command, b"")
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        let _ = self.process.wait();
        eprintln!("--- log of {} ---\n{}", self.name, self.log());
    }
}
