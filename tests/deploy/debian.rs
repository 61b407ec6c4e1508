//! Installs the Debian package on machines that run a real systemd, and follows `docs/operating/deploy/debian.md`.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;
use testkit::require_program;
use testkit::setup::{eventually, program};

use crate::sandbox::{self, output_of, repository_path};

const GUIDE: &str = include_str!("../../docs/operating/deploy/debian.md");
const NODE_PORT: u16 = 9001;
const GATEWAY_PORT: u16 = 2379;
const UNITS: &str = "kvstore.service kv-gateway.service kvstore-backup.service kvstore-backup.timer";
/// Prints the environment of the running node.
const NODE_ENVIRONMENT: &str = "tr '\\0' ' ' </proc/$(systemctl show -P MainPID kvstore)/environ";
/// Runs before each script on the workstation. A slow machine must not make a request time out.
const WORKSTATION: &str = r#"cd /mnt
    export KVSTORE_ENDPOINTS=10.0.0.1:9001 KVSTORE_TLS=certs/admin.pem ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s
    build/kv_client() { kv_client --timeout-ms 60000 "$@"; }"#;

/// Returns the directory with the package of the test build, which all tests share.
fn package() -> Result<PathBuf> {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("debian");
    testkit::fill_once_per_run(&directory, || {
        let mut build = Command::new(repository_path("deploy/debian/build"));
        build.arg(program().parent().context("no directory")?).arg(&directory);
        output_of(build.env("DPKG_DEB_COMPRESSOR_TYPE", "none")).map(drop)
    })?;
    Ok(directory)
}

/// Returns the guide's first shell block that contains `marker`.
fn guide(marker: &str) -> Result<&'static str> {
    let mut blocks = GUIDE.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    blocks.find(|block| block.contains(marker)).with_context(|| format!("the guide has no {marker:?}"))
}

/// Machines, numbered from 1, that the script `tests/deploy/machines` runs. They share the directory `/mnt`, which
/// stands for the checkout on the workstation.
struct Machines {
    script: Child,
    cgroup: PathBuf,
    _shared: TempDir,
}

impl Machines {
    /// Boots `count` machines, each with the package file in `/root`.
    fn boot(count: usize) -> Result<Self> {
        // The machines see only the system's programs.
        let tools = ["systemd-nspawn", "dh", "openssl", "/usr/bin/etcdctl"];
        sandbox::require();
        tools.into_iter().for_each(require_program);
        let package = package()?;
        let shared = TempDir::new()?;
        let mut copy = Command::new("sh");
        copy.args(["-c", r#"mkdir build && cp "$0"/*.deb "$1" build && cp -R "$2" ."#]);
        copy.arg(package).arg(program()).arg(repository_path("deploy"));
        output_of(copy.current_dir(&shared))?;

        let mut command = Command::new(repository_path("tests/deploy/machines"));
        command.arg(count.to_string()).arg(shared.path());
        // In its own process group, the script survives Ctrl-C and can clean up.
        let mut script = command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let line = BufReader::new(script.stdout.take().context("no stdout")?).lines().next();
        let machines = Self { script, cgroup: line.context("cannot boot")??.into(), _shared: shared };
        for machine in 1..=count {
            machines.wait_for_boot(machine)?;
            // The host itself may have the package installed.
            machines.run(
                machine,
                "[ ! -e /usr/sbin/kvstore-setup ] || dpkg --purge kvstore; cp /mnt/build/*.deb .",
            )?;
        }
        Ok(machines)
    }

    /// Returns the process id of a machine's systemd.
    fn init(&self, machine: usize) -> Result<String> {
        let processes =
            fs::read_to_string(self.cgroup.join(format!("{machine}/payload/init.scope/cgroup.procs")))?;
        // The cgroup also holds the children of systemd that have not moved to their own yet.
        let is_init = |pid: &&str| {
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
            status.lines().any(|line| line.starts_with("NSpid:") && line.ends_with("\t1"))
        };
        Ok(processes.lines().find(is_init).context("the machine is not running")?.to_owned())
    }

    fn wait_for_boot(&self, machine: usize) -> Result<()> {
        self.wait_until(machine, "systemctl is-active multi-user.target")
    }

    fn reboot(&self, machine: usize) -> Result<()> {
        let before = self.init(machine)?;
        // This signal asks systemd to reboot. Unlike `systemctl reboot`, the sender cannot be killed by the reboot.
        output_of(Command::new("bash").args(["-c", r#"kill -RTMIN+5 "$0""#, &before]))?;
        eventually("a new systemd", || self.init(machine).ok().filter(|init| *init != before))?;
        self.wait_for_boot(machine)
    }

    /// Runs `script` as root in `/root`, and stops at the first command that fails.
    fn attempt(&self, machine: usize, script: &str) -> Result<Output> {
        let mut command = Command::new("timeout");
        command.args(["300", "nsenter", "--all", "--target", &self.init(machine)?]);
        command.args(["bash", "-e", "-o", "pipefail", "-c", &format!("cd /root\n{script}")]);
        Ok(command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").stdin(Stdio::null()).output()?)
    }

    /// Like `attempt`, but the script must succeed. Returns its stdout.
    fn run(&self, machine: usize, script: &str) -> Result<String> {
        let output = self.attempt(machine, script)?;
        let (stdout, stderr) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
        println!("[{machine}] {}\n{stdout}{stderr}", script.trim_start_matches(WORKSTATION).trim());
        ensure!(output.status.success(), "{script}\n{stderr}{}", self.journal(machine));
        Ok(stdout)
    }

    /// Runs `script`, and checks that its stdout contains `expected`.
    fn check(&self, machine: usize, script: &str, expected: &str) -> Result<()> {
        let printed = self.run(machine, script)?;
        ensure!(printed.contains(expected), "{script}: {expected:?} is not in {printed:?}");
        Ok(())
    }

    /// Runs `script` on the workstation, which borrows the network of machine 1.
    fn workstation(&self, script: &str) -> Result<String> {
        self.run(1, &format!("{WORKSTATION}\n{script}"))
    }

    fn wait_until(&self, machine: usize, script: &str) -> Result<()> {
        eventually(script, || self.attempt(machine, script).ok()?.status.success().then_some(()))
            .with_context(|| self.journal(machine))
    }

    /// Waits until `unit` has logged a line that matches the regular expression `pattern`.
    fn wait_for_log(&self, machine: usize, unit: &str, pattern: &str) -> Result<()> {
        self.wait_until(machine, &format!("journalctl -o cat -u {unit} | grep -E -- '{pattern}'"))
    }

    /// Starts `unit`, and checks that it fails, logs `pattern`, and then is in the sub-state `state`.
    fn check_start_fails(&self, machine: usize, unit: &str, pattern: &str, state: &str) -> Result<()> {
        ensure!(
            !self.attempt(machine, &format!("systemctl start {unit}"))?.status.success(),
            "{unit} started"
        );
        self.wait_for_log(machine, unit, pattern)?;
        self.wait_until(machine, &format!("systemctl show -P SubState {unit} | grep -x {state}"))?;
        self.run(machine, &format!("systemctl stop {unit}")).map(drop)
    }

    fn journal(&self, machine: usize) -> String {
        let output = self.attempt(machine, "journalctl --no-pager -n 40");
        output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        // `wait` closes the script's stdin, which makes it stop the machines.
        _ = self.script.wait();
    }
}

/// Boots one machine, installs the package, and creates certificates in `/root/certs`.
fn installed() -> Result<Machines> {
    let machines = Machines::boot(1)?;
    machines.run(
        1,
        "dpkg -i kvstore_*.deb; kvstore certs init prod 10.0.0.1 10.0.0.2; kvstore certs gateway 10.0.0.1",
    )?;
    Ok(machines)
}

#[test]
fn guide_leads_from_an_installation_through_backup_and_restore_to_a_purge_that_keeps_the_data() -> Result<()>
{
    let machines = Machines::boot(3)?;
    start_cluster(&machines)?;
    check_gateway(&machines)?;
    upgrade_and_renew(&machines)?;
    back_up_and_drill(&machines)?;
    restore_cluster(&machines)?;
    remove_node(&machines)?;
    remove_and_purge(&machines)
}

#[test]
fn three_machines_with_tls_gateways_and_backups_take_at_most_ten_commands() -> Result<()> {
    let commands = guide("certs init")?;
    ensure!(commands.lines().count() <= 10);
    ensure!(!commands.contains([';', '&', '|', '$', '`', '\'', '"']), "a line hides further commands");
    ensure!(commands.matches("--gateway").count() == 3 && commands.matches("--backups").count() == 3);
    Ok(())
}

/// Runs the guide's `remote-setup` for `machine`. These machines have no ssh, so each acts as its own workstation.
fn set_up(machines: &Machines, machine: usize) -> Result<()> {
    let destination = format!("root@10.0.0.{machine}");
    let command = guide("certs init")?.lines().find(|line| line.contains(&destination));
    let ssh = r#"ssh() { sh -c "$2"; }; export -f ssh"#;
    machines.run(machine, &format!("cd /mnt; {ssh}; {}", command.context("no such command")?)).map(drop)
}

fn start_cluster(machines: &Machines) -> Result<()> {
    let commands = guide("certs init")?.strip_prefix("make deb\n").context("no `make deb`")?;
    let (certificates, _) = commands.split_once("deploy/").context("no `remote-setup`")?;
    machines.workstation(certificates)?;
    // Each start returns although the later nodes are not running yet.
    (1..=3).try_for_each(|machine| set_up(machines, machine))?;
    wait_until_ready(machines, NODE_PORT)?;
    // `status` fails during an election, which a pause of the machine can cause at any time.
    machines.wait_until(1, &format!("{WORKSTATION}\n{}", guide("put greeting")?))?;

    let status = machines
        .run(1, "cat /proc/$(systemctl show -P MainPID kvstore)/status | grep -E '^(Name|Sec|CapB)'")?;
    for line in ["Name:\tkvstore", "Seccomp:\t2", "CapBnd:\t0000000000000000"] {
        ensure!(status.contains(line), "{status}");
    }
    machines.check(1, "stat -c %U:%a /var/lib/kvstore/data", "kvstore:700")
}

/// Waits until the service on `port` is ready on all three machines.
fn wait_until_ready(machines: &Machines, port: u16) -> Result<()> {
    let request = "printf 'GET /readyz HTTP/1.0\\r\\n\\r\\n'";
    let probe = format!("grep '200 OK' <({request} | openssl s_client -quiet -connect 127.0.0.1:{port})");
    (1..=3).try_for_each(|machine| machines.wait_until(machine, &probe))
}

fn check_gateway(machines: &Machines) -> Result<()> {
    wait_until_ready(machines, GATEWAY_PORT)?;
    let printed = machines.workstation(guide("etcdctl")?)?;
    ensure!(printed.starts_with("greeting\nhello\n") && printed.contains("Snapshot saved"), "{printed}");

    let user = machines.run(1, "stat -c %U /proc/$(systemctl show -P MainPID kv-gateway)")?;
    let secrets = "/etc/kvstore/*.pem /var/lib/kvstore /var/backups/kvstore";
    let readable =
        |user: &str| machines.run(1, &format!("cd /; runuser -u {user} -- find {secrets} -prune -readable"));
    ensure!(readable(user.trim())? == "/etc/kvstore/gateway.pem\n");
    ensure!(readable("nobody")?.is_empty());
    Ok(())
}

fn upgrade_and_renew(machines: &Machines) -> Result<()> {
    let processes = || machines.run(1, "systemctl show -P MainPID kvstore kv-gateway");
    let before = processes()?;
    // A repeated setup must neither restart the node nor permit another bootstrap.
    set_up(machines, 1)?;
    let (install, restart) = guide("--reinstall")?.split_once('\n').context("no second command")?;
    machines.check(1, install, "kvstore.service still runs the previous binary")?;
    machines.workstation("build/kvstore certs renew node-1; cp certs/node-1.pem /etc/kvstore/node.pem")?;
    machines.wait_for_log(1, "kvstore", "reloaded the certificate")?;
    ensure!(processes()? == before, "a service was restarted");
    machines.run(1, restart)?;
    ensure!(processes()? != before);
    machines.check(1, NODE_ENVIRONMENT, "JOIN=true")?;
    wait_until_ready(machines, NODE_PORT)
}

fn back_up_and_drill(machines: &Machines) -> Result<()> {
    machines.run(1, guide("kvstore-backup.timer")?)?;
    machines.run(1, "sed -i s/KEEP=7/KEEP=2/ /etc/kvstore/backup.env; systemctl start kvstore-backup")?;
    machines.workstation("build/kv_client put greeting backed-up")?;
    // Make the timer itself take the third backup, as one that was due while the machine was off.
    machines.run(
        1,
        "systemctl stop kvstore-backup.timer
         touch -d '2 days ago' /var/lib/systemd/timers/stamp-kvstore-backup.timer
         install -D <(printf '[Timer]\\nRandomizedDelaySec=0\\nAccuracySec=1ms\\n') -m 644 \
             /etc/systemd/system/kvstore-backup.timer.d/now.conf
         systemctl daemon-reload
         systemctl start kvstore-backup.timer",
    )?;
    machines.wait_until(1, "cd /var/backups/kvstore; ls *3.backup; test $(ls -A | wc -l) = 2")?;
    let seen_by_node =
        "nsenter --mount --target $(systemctl show -P MainPID kvstore) ls /var/backups/kvstore";
    ensure!(machines.run(1, seen_by_node)?.is_empty(), "the node can reach the backups");

    machines.workstation("build/kv_client put greeting live")?;
    let leftovers =
        "ls /var/tmp | grep -v systemd-private || true; grep -lx kvstore /proc/[0-9]*/comm || true";
    let before = machines.run(1, leftovers)?;
    machines.check(1, guide("drill=")?, "\n1\nbacked-up\n")?;
    ensure!(machines.run(1, leftovers)? == before, "the drill left something behind");
    ensure!(machines.workstation("build/kv_client get greeting")? == "live\n");
    Ok(())
}

fn restore_cluster(machines: &Machines) -> Result<()> {
    for machine in 1..=3 {
        machines.run(machine, guide("systemctl stop")?)?;
    }
    machines.run(1, guide("runuser")?)?;
    for machine in (1..=3).rev() {
        machines.run(machine, guide("systemctl start kvstore\n")?)?;
    }
    machines.workstation(guide("member add")?)?;
    wait_until_ready(machines, NODE_PORT)?;
    let from_node_3 =
        "kv_client --endpoints 10.0.0.3:9001 --tls /etc/kvstore/node.pem --timeout-ms 60000 get greeting";
    machines.check(3, from_node_3, "backed-up")
}

fn remove_node(machines: &Machines) -> Result<()> {
    machines.workstation("build/kv_client member remove 3 --force --wait")?;
    machines.wait_until(3, "systemctl show -P SubState kvstore | grep -x dead")?;
    machines.check(3, "systemctl show -P Result kvstore", "success")?;
    machines.check_start_fails(3, "kvstore", "node 3 was removed .* its data remains", "auto-restart")
}

fn remove_and_purge(machines: &Machines) -> Result<()> {
    machines.check(1, "dpkg --remove kvstore", "Keeping /var/lib/kvstore")?;
    let active = machines.run(1, &format!("systemctl list-units --no-legend --state=active {UNITS}"))?;
    ensure!(active.is_empty(), "{active}");

    let kept = "find /var/lib/kvstore /var/backups/kvstore /etc/kvstore/*.pem -type f -printf '%u:%g %m ' -exec cksum {} ';'";
    let before = machines.run(1, kept)?;
    ensure!(
        ["/data/", ".backup", "node.pem", "gateway.pem"].iter().all(|name| before.contains(name)),
        "{before}"
    );
    machines.check(1, "dpkg --purge kvstore", "Keeping /etc/kvstore/node.pem")?;
    ensure!(machines.run(1, kept)? == before);
    let settings =
        machines.run(1, "find /etc/kvstore -name '*.env'; find /etc/systemd -type l -name 'kv*'")?;
    ensure!(settings.is_empty(), "{settings}");

    // Node 2 has no majority without node 1, so this read needs the data that was kept.
    set_up(machines, 1)?;
    ensure!(machines.workstation("build/kv_client get greeting")? == "backed-up\n");
    Ok(())
}

#[test]
fn installing_starts_nothing_and_setup_rejects_bad_input_without_writing() -> Result<()> {
    let machines = installed()?;
    let states = machines.run(1, &format!("systemctl show -p ActiveState -p UnitFileState {UNITS}"))?;
    ensure!(states.matches("=inactive").count() == 4 && !states.contains("=enabled"), "{states}");
    // This also checks that the man pages in `Documentation=` exist.
    let warnings =
        machines.run(1, &format!("systemd-analyze verify {UNITS} kv-gateway-certificates.service 2>&1"))?;
    ensure!(warnings.is_empty(), "{warnings}");
    for unit in ["kvstore", "kv-gateway", "kvstore-backup"] {
        machines.run(1, &format!("systemd-analyze security --threshold=15 {unit}.service | tail -n 1"))?;
        machines.check_start_fails(1, unit, "is not set: configure this .* with kvstore-setup", "failed")?;
    }
    for binary in ["kvstore", "kv_client", "kv_gateway"] {
        let completions =
            format!("bash-completion/completions/{binary} zsh/*/_{binary} fish/*/{binary}.fish");
        machines.run(1, &format!("cd /usr/share; ls man/man1/{binary}.1.gz {completions}"))?;
    }
    machines.check(1, "zcat /usr/share/doc/kvstore/crate-licences.gz | grep '^==== ring'", "LICENSE")?;

    machines
        .run(1, "cd certs; kvstore-setup node node-1.pem a b; openssl x509 -in node-1.pem -out public.pem")?;
    machines.run(1, "cp certs/node-1.pem /tmp; runuser -u nobody touch /tmp/revoked")?;
    let files = "cksum /etc/kvstore/*";
    let before = machines.run(1, files)?;
    for (arguments, status, words) in [
        ("node node-1.pem", 2, "--help"),
        ("node --forse node-1.pem a", 2, "unknown option"),
        ("node --force node-1.pem a,b", 2, "invalid address"),
        ("node --force node-1.pem $'a\\nB=c'", 2, "invalid address"),
        ("node --force node-1.pem 9001 9002", 2, "IPv4 address"),
        ("node --force node-1.pem a 10.0.0.256", 2, "IPv4 address"),
        ("node --force node-1.pem a:70000", 2, "65535"),
        ("node --force node-1.pem 0.0.0.0", 2, "wildcard"),
        ("node --force node-1.pem a a:9001", 2, "a:9001 is listed twice"),
        ("node --force node-1.pem a 1=b", 2, "node 1 is listed twice"),
        ("node --force node-2.pem a", 2, "node 2, which is not listed"),
        ("node --force missing.pem a", 1, "cannot read missing.pem"),
        ("node --force public.pem a", 1, "with its key"),
        ("node --force authority.pem a", 1, "not a node's"),
        ("node --force /tmp/node-1.pem a", 1, "different owners"),
        ("gateway admin.pem a b", 1, "not a gateway's"),
        ("gateway gateway.pem a", 2, "addresses of the nodes"),
        ("gateway gateway.pem 10.0.0.2 a", 1, "not valid for 10.0.0.2"),
        ("gateway gateway.pem 10.0.0.1 a --backups", 2, "only to a node"),
        ("gateway gateway.pem 10.0.0.1 a --key-file /k", 2, "both --cert-file and"),
        ("gateway gateway.pem a b --cert-file $PWD/admin.pem --key-file $PWD/admin.pem", 2, "every client"),
        ("node --force node-1.pem a --gateway", 2, "needs a value"),
        ("node --force node-1.pem c --gateway gateway.pem", 1, "not valid for c"),
        ("node node-2.pem a b", 1, "node.pem exists"),
        ("node node-1.pem a c", 1, "node-setup.env exists"),
    ] {
        let output = machines.attempt(1, &format!("cd certs; kvstore-setup {arguments}"))?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        let is_expected = output.status.code() == Some(status) && stderr.lines().count() == 1;
        ensure!(is_expected && stderr.contains(words), "{arguments}: {output:?}");
    }
    ensure!(machines.run(1, files)? == before);

    let replace =
        "kvstore certs revoke admin; kvstore-setup node --join --force certs/node-2.pem 7=a 2=[::1]:9002";
    machines
        .run(1, &format!("{replace}; cmp certs/revoked /etc/kvstore/revoked; systemctl start kvstore"))?;
    machines.wait_for_log(1, "kvstore", r"node 2 listening on \[::\]:9002")?;
    machines.check(1, NODE_ENVIRONMENT, "JOIN=true")
}

#[test]
fn gateway_that_had_an_access_file_stays_closed_through_an_upgrade() -> Result<()> {
    let machines = installed()?;
    machines.run(
        1,
        "cd certs; kvstore-setup node node-1.pem 10.0.0.1 --gateway gateway.pem --passwords \
             --cert-file $PWD/gateway.pem --key-file $PWD/gateway.pem",
    )?;
    // dpkg leaves this file if the operator accepts the settings of the new package.
    machines
        .run(1, "echo KVSTORE_GATEWAY_ACCESS=/etc/kvstore/access.toml >/etc/kvstore/gateway.env.dpkg-old")?;
    machines.check(1, "/var/lib/dpkg/info/kvstore.postinst configure 0.1.0", "will not start again")?;
    machines.check_start_fails(1, "kv-gateway", "KVSTORE_GATEWAY_ACCESS were removed", "failed")?;

    machines.run(
        1,
        "cd /etc/kvstore; install -g kvstore -m 640 <(echo secret) root-password
         sed -i '/ROOT_PASSWORD_FILE/s/#//' node.env; sed -i /_ACCESS/d gateway.env
         systemctl start kvstore kv-gateway",
    )?;
    let put = "etcdctl --endpoints https://10.0.0.1:2379 --cacert certs/ca.crt put key value";
    machines.wait_until(1, &format!("{put} --user root:secret"))?;
    machines.check(1, &format!("! {put} --command-timeout 60s 2>&1"), "user name is empty")?;
    // The node's certificate counts as root, so backups need no password.
    machines.run(1, "systemctl start kvstore-backup").map(drop)
}

#[test]
fn setting_that_systemd_would_drop_or_that_would_lose_data_prevents_the_start() -> Result<()> {
    let machines = installed()?;
    machines.run(1, "kvstore-setup node certs/node-1.pem 10.0.0.1")?;
    for (unit, file, line, pattern, state) in [
        ("kvstore", "node", "export KVSTORE_NODE_JOIN=true", "node.env, line .* ignores .export", "failed"),
        ("kvstore", "node", "KVSTORE_NODE_JOIN: true", "node.env, line .* ignores .*JOIN: true", "failed"),
        ("kvstore", "node", r"# A comment \", "node.env, line .* backslash", "failed"),
        ("kvstore", "node", "KVSTORE_NODE_DATA_DIR=/var/tmp/kv", "/var/tmp/kv: Read-only", "auto-restart"),
        ("kv-gateway", "gateway", "export RUST_LOG=debug", "gateway.env, line .* ignores", "failed"),
        ("kvstore-backup", "backup", "KVSTORE_BACKUP_KEPP=30", "KEPP is not a setting", "failed"),
        ("kvstore-backup", "backup", "KVSTORE_BACKUP_KEEP=0", "KVSTORE_BACKUP_KEEP=.0. is not", "failed"),
    ] {
        machines.run(1, &format!("echo '{line}' >>/etc/kvstore/{file}.env"))?;
        machines.check_start_fails(1, unit, pattern, state)?;
        machines.run(1, &format!("sed -i '$d' /etc/kvstore/{file}.env"))?;
    }

    machines.run(1, "mv /var/lib/kvstore /var/lib/moved")?;
    machines.check_start_fails(1, "kvstore", "/var/lib/kvstore is missing: create it", "failed")?;
    machines.run(1, "mv /var/lib/moved /var/lib/kvstore")?;

    // The timer finds the node's certificate in a directory, as the node does.
    machines.run(
        1,
        "cd /etc/kvstore; mv node.pem node-1.pem; echo KVSTORE_NODE_TLS=/etc/kvstore >>node.env
         systemctl start kvstore
         kv_client --port 9001 --tls node-1.pem --timeout-ms 60000 put key value
         systemctl start kvstore-backup",
    )?;
    Ok(())
}

#[test]
fn node_fails_clearly_on_a_bad_setting_or_disk_and_never_creates_a_second_cluster() -> Result<()> {
    let machines = installed()?;
    machines.run(1, "kvstore-setup node certs/node-1.pem 10.0.0.1")?;

    machines.run(1, "echo KVSTORE_NODE_PEER=10.0.0.2:9001 >>/etc/kvstore/node.env")?;
    machines.check_start_fails(1, "kvstore", "KVSTORE_NODE_PEER .*KVSTORE_NODE_PEERS", "failed")?;
    machines.run(1, "sed -i '$d' /etc/kvstore/node.env; chown root /var/lib/kvstore")?;
    machines.check_start_fails(1, "kvstore", "/var/lib/kvstore.*chown", "auto-restart")?;
    machines.check(1, "stat -c %U /var/lib/kvstore; chown kvstore /var/lib/kvstore", "root")?;
    machines.run(1, "mv /etc/kvstore/node.pem .")?;
    machines.check_start_fails(
        1,
        "kvstore",
        "KVSTORE_NODE_TLS.*/etc/kvstore/node.pem|node.pem.*KVSTORE_NODE_TLS",
        "auto-restart",
    )?;
    machines.run(1, "mv node.pem /etc/kvstore")?;

    machines.run(1, "echo '/srv/disk /var/lib/kvstore none bind,nofail' >/etc/fstab; mkdir /srv/disk")?;
    machines.run(1, guide("mount /var/lib/kvstore")?)?;
    let client = "kv_client --port 9001 --tls certs/admin.pem --timeout-ms 60000";
    machines.run(1, &format!("systemctl enable --now kvstore; {client} put key value"))?;
    machines.reboot(1)?;
    machines.check(1, &format!("{client} get key"), "value")?;

    // The disk cannot be mounted.
    machines.run(1, "systemctl stop var-lib-kvstore.mount; sed -i 's/none bind,/ext4 /' /etc/fstab; systemctl daemon-reload")?;
    machines.check_start_fails(1, "kvstore", "Dependency failed", "dead")?;

    // The disk is missing from /etc/fstab, so the node sees an empty directory.
    machines.run(1, "rm /etc/fstab; systemctl daemon-reload; systemctl start kvstore")?;
    machines.wait_for_log(1, "kvstore", "--join forbids a bootstrap")?;

    // Only the operator can permit a new cluster. A host name also checks that the sandboxes allow lookups.
    machines.run(1, "kvstore-setup node --force certs/node-1.pem localhost; systemctl restart kvstore")?;
    machines.run(1, &format!("{client} cas --absent key new; systemctl start kvstore-backup")).map(drop)
}
