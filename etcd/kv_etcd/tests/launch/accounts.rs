//! Tests that the programs keep other Unix accounts away from their ports on loopback.
//!
//! Each test has its own network namespace, so that the programs can use their default addresses.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Context, Result};
use kvstore_testkit::certificates::{certify, dial_options, listen_options};
use kvstore_testkit::setup::{ChildGuard, eventually, preloadable};
use tempfile::TempDir;

use crate::harness::{READY, output_of};

const ROOT: u32 = 0;
/// The account that runs the servers.
const OWNER: u32 = 61_001;
const OTHER: u32 = 61_002;
const REJECTED: &str = "another Unix account's (uid 61002)";
const NODE: &str = "./kvstore --id 1 --port 19001";
const REDIRECT: &str = "tcp dport 19009 redirect to 19001";
const PUT: &str = r#"/v3/kv/put -d {"key":"YQ=="}"#;

/// A network namespace, and a directory with the programs that every account may use.
struct Machine {
    namespace: ChildGuard,
    directory: TempDir,
}

/// A process in the background.
struct Process {
    child: ChildGuard,
    output: std::path::PathBuf,
}

impl Process {
    /// Waits until the process has printed `text`.
    fn prints(&self, text: &str) -> Result<()> {
        let output = || fs::read_to_string(&self.output).unwrap_or_default();
        eventually(text, || output().contains(text).then_some(())).with_context(output)
    }
}

impl Machine {
    fn new(programs: &[&str]) -> Result<Self> {
        if !rustix::process::geteuid().is_root() {
            kvstore_testkit::skip("only root can run programs under other accounts");
        }
        ["unshare", "nsenter", "ip", "curl"].into_iter().for_each(kvstore_testkit::require_program);
        let directory = TempDir::new()?;
        fs::set_permissions(&directory, Permissions::from_mode(0o777))?;
        let programs = programs.iter().map(|name| kvstore_testkit::binary(name));
        output_of(Command::new("cp").args(programs).arg(directory.path()))?;
        let script = "ip link set lo up && touch ready && exec sleep infinity";
        let mut holder = Command::new("unshare");
        holder.args(["--net", "sh", "-c", script]).current_dir(&directory);
        let namespace = ChildGuard(holder.spawn()?);
        eventually("the namespace", || directory.path().join("ready").exists().then_some(()))?;
        Ok(Self { namespace, directory })
    }

    fn command(&self, uid: u32, line: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/proc/{}/ns/net", self.namespace.0.id()));
        command.args([format!("--setuid={uid}"), format!("--setgid={uid}")]);
        command.args(line.split_whitespace()).current_dir(&self.directory);
        command
    }

    fn spawn(&self, uid: u32, line: &str) -> Result<Process> {
        let output = self.directory.path().join(format!("{:x}.log", rand::random::<u64>()));
        let file = File::create(&output)?;
        let child = self.command(uid, line).stdout(file.try_clone()?).stderr(file).spawn()?;
        Ok(Process { child: ChildGuard(child), output })
    }

    /// Starts a server, and waits until it prints `ready`.
    fn start(&self, uid: u32, line: &str, ready: &str) -> Result<Process> {
        let process = self.spawn(uid, line)?;
        process.prints(ready).map(|()| process)
    }

    /// Replaces the namespace's firewall with one NAT `rule` at this `hook`. As on a real machine,
    /// `masquerade` then finds an address outside loopback.
    fn set_nat(&self, hook: &str, rule: &str) -> Result<()> {
        kvstore_testkit::require_program("nft");
        output_of(&mut self.command(ROOT, "ip address replace 192.0.2.1/32 dev lo"))?;
        let line = format!(
            "nft flush ruleset; add table inet nat; \
             add chain inet nat rules {{ type nat hook {hook} priority 0; }}; \
             add rule inet nat rules {rule}"
        );
        output_of(&mut self.command(ROOT, &line)).map(drop)
    }

    fn kv_client(&self, uid: u32, words: &str) -> Result<String> {
        output_of(&mut self.command(uid, &format!("./kv_client --timeout-ms 30000 {words}")))
    }

    /// Runs curl for `request`, which is a path and further options. Returns the body and the status.
    fn curl(&self, uid: u32, port: u16, request: &str) -> Result<String> {
        output_of(&mut self.command(uid, &curl(port, request)))
    }
}

fn curl(port: u16, request: &str) -> String {
    format!("curl -sSN --noproxy * -m 60 -w %{{http_code}} http://127.0.0.1:{port}{request}")
}

/// Asserts that `result`, or its error, rejects [`OTHER`] and names the way to allow it.
#[track_caller]
fn assert_rejected(result: Result<String>) {
    let text = result.unwrap_or_else(|error| error.to_string());
    assert!(text.contains(REJECTED) && text.contains("--insecure"), "{text}");
}

#[track_caller]
fn assert_ok(response: Result<String>) {
    let response = response.unwrap();
    assert!(response.ends_with("200"), "{response}");
}

/// Promise: Unix accounts.
#[test]
fn node_serves_only_its_account_and_root_but_probes_and_metrics_to_all() -> Result<()> {
    let machine = Machine::new(&["kvstore", "kv_client"])?;
    let node = machine.start(OWNER, NODE, "listening")?;
    machine.kv_client(OWNER, "--port 19001 put colour blue")?;
    assert_eq!(machine.kv_client(ROOT, "--port 19001 get colour")?.trim(), "blue");
    assert_rejected(machine.kv_client(OTHER, "--port 19001 get colour"));
    node.prints("--insecure (`with_insecure`")?;
    for page in ["/livez", "/readyz", "/metrics"] {
        assert_ok(machine.curl(OTHER, 19001, page));
    }
    for page in ["/", "/events", "/status"] {
        assert_rejected(machine.curl(OTHER, 19001, page));
    }
    assert_ok(machine.curl(OWNER, 19001, "/status"));

    drop(node);
    let _node = machine.start(OWNER, &format!("{NODE} --insecure"), "listening")?;
    assert_eq!(machine.kv_client(OTHER, "--port 19001 get colour")?.trim(), "blue");
    Ok(())
}

#[test]
fn node_on_ipv6_tells_the_accounts_apart() -> Result<()> {
    let machine = Machine::new(&["kvstore", "kv_client"])?;
    let _node = machine.start(OWNER, &format!("{NODE} --host ::1"), "listening")?;
    machine.kv_client(OWNER, "--endpoints [::1]:19001 put colour blue")?;
    assert_rejected(machine.kv_client(OTHER, "--endpoints [::1]:19001 get colour"));
    Ok(())
}

#[test]
fn account_that_a_user_namespace_does_not_map_is_rejected() -> Result<()> {
    let machine = Machine::new(&["kvstore", "kv_client"])?;
    // The node has the overflow id itself, as all accounts outside its namespace seem to have.
    let line = format!("unshare --map-user=65534 --map-group=65534 {NODE}");
    let _node = machine.start(ROOT, &line, "listening")?;
    let error = machine.kv_client(OTHER, "--port 19001 put colour red").unwrap_err();
    assert!(error.to_string().contains("user namespace"), "{error}");
    Ok(())
}

#[test]
fn nobody_in_a_container_is_advised_to_use_another_uid_which_is_served() -> Result<()> {
    let machine = Machine::new(&["kvstore", "kv_client"])?;
    let put_as = |uid: u32| -> Result<String> {
        let line = format!("unshare --map-user={uid} --map-group={uid} {NODE}");
        let node = machine.start(ROOT, &line, "listening")?;
        let enter = format!("nsenter --user --preserve-credentials --target {}", node.child.0.id());
        output_of(&mut machine.command(ROOT, &format!("{enter} ./kv_client --port 19001 put a b")))
    };
    let error = put_as(65_534).unwrap_err().to_string();
    assert!(error.contains("has uid 65534") && error.contains("with another uid"), "{error}");
    put_as(1000).map(drop)
}

#[test]
fn nodes_of_root_form_a_cluster_and_tell_the_accounts_apart_behind_masquerade() -> Result<()> {
    let machine = Machine::new(&["kvstore", "kv_client"])?;
    machine.set_nat("postrouting", "masquerade random")?;
    let _first = machine.start(ROOT, &format!("{NODE} --peers 19002"), "listening")?;
    let _second =
        machine.start(ROOT, "./kvstore --id 2 --port 19002 --peers 19001", "listening")?;
    machine.kv_client(ROOT, "--port 19001 put colour blue")?;
    assert_rejected(machine.kv_client(OTHER, "--port 19001 get colour"));
    Ok(())
}

#[test]
fn node_of_root_tells_the_accounts_apart_behind_a_redirect() -> Result<()> {
    for (host, endpoint) in [("127.0.0.1", "127.0.0.1:19009"), ("::1", "[::1]:19009")] {
        let machine = Machine::new(&["kvstore", "kv_client"])?;
        machine.set_nat("output", REDIRECT)?;
        let _node = machine.start(ROOT, &format!("{NODE} --host {host}"), "listening")?;
        machine.kv_client(ROOT, &format!("--endpoints {endpoint} put colour blue"))?;
        assert_rejected(machine.kv_client(OTHER, &format!("--endpoints {endpoint} get colour")));
    }
    Ok(())
}

#[test]
fn unprivileged_node_names_the_nat_rule_and_serves_once_loopback_is_exempt() -> Result<()> {
    let machine = Machine::new(&["kvstore", "kv_client"])?;
    let _node = machine.start(OWNER, NODE, "listening")?;
    for (hook, rule, port) in [("postrouting", "masquerade", 19001), ("output", REDIRECT, 19009)] {
        machine.set_nat(hook, rule)?;
        let put = machine.kv_client(OWNER, &format!("--port {port} put colour red"));
        let error = put.unwrap_err().to_string();
        assert!(error.contains("a NAT rule") && error.contains("Exempt loopback"), "{error}");
    }
    machine.set_nat("postrouting", "oifname != lo masquerade")?;
    machine.kv_client(OWNER, "--port 19001 put colour blue")?;
    assert_rejected(machine.kv_client(OTHER, "--port 19001 get colour"));
    Ok(())
}

#[test]
fn view_serves_another_account_only_if_it_is_insecure() -> Result<()> {
    let machine = Machine::new(&["kvstore", "kv_client"])?;
    let certificates = machine.directory.path().join("certificates");
    certify(&certificates)?;
    let node = format!("{NODE} {}", listen_options(&certificates, "node-1").join(" "));
    let _node = machine.start(ROOT, &node, "listening")?;
    let tls = dial_options(&certificates, "root").join(" ");
    let open_as = |uid: u32, options: &str| -> Result<String> {
        let line = format!("./kv_client --port 19001 {tls} view {options}");
        let view = machine.start(ROOT, &line, "/?proxy")?;
        let output = fs::read_to_string(&view.output)?;
        let port = output.split("/?proxy").next().and_then(|url| url.rsplit(':').next());
        machine.curl(uid, port.context("no URL")?.parse()?, "/")
    };
    assert_ok(open_as(ROOT, ""));
    assert_rejected(open_as(OTHER, ""));
    assert_ok(open_as(OTHER, "--insecure"));
    Ok(())
}

/// A library that fails each request to the kernel's netlink interface while the file `deny` exists.
const FAIL_LOOKUPS: &str = r#"
#include <errno.h>
#include <sys/socket.h>
#include <unistd.h>

ssize_t send(int socket, const void *bytes, size_t length, int flags) {
    int domain = 0;
    socklen_t size = sizeof domain;
    getsockopt(socket, SOL_SOCKET, SO_DOMAIN, &domain, &size);
    if (domain == AF_NETLINK && access("deny", F_OK) == 0) {
        errno = EPERM;
        return -1;
    }
    return sendto(socket, bytes, length, flags, 0, 0);
}
"#;

#[test]
fn failed_lookup_lifts_the_rule_only_at_the_start() -> Result<()> {
    let machine = Machine::new(&["kvstore", "kv_client"])?;
    let library = preloadable(machine.directory.path(), FAIL_LOOKUPS)?;
    let line = format!("env LD_PRELOAD={} {NODE}", library.display());
    let node = machine.start(OWNER, &line, "listening")?;
    machine.kv_client(OWNER, "--port 19001 put colour blue")?;
    fs::write(machine.directory.path().join("deny"), "")?;
    let error = machine.kv_client(OWNER, "--port 19001 get colour").unwrap_err();
    assert!(error.to_string().contains("Unix account is unknown"), "{error}");

    drop(node);
    let node = machine.start(OWNER, &line, "listening")?;
    assert_eq!(machine.kv_client(OTHER, "--port 19001 get colour")?.trim(), "blue");
    assert_eq!(fs::read_to_string(node.output)?.matches("every Unix account can use").count(), 1);
    Ok(())
}

/// Returns the start of a command line under which `socket` fails with `errno` if its arguments meet
/// the C expression `condition`.
fn failing_sockets(machine: &Machine, condition: &str, errno: &str) -> Result<String> {
    let source = format!(
        "#include <errno.h>
        #include <linux/netlink.h>
        #include <sys/socket.h>
        #include <sys/syscall.h>
        #include <unistd.h>

        int socket(int domain, int type, int protocol) {{
            if (!({condition})) return syscall(SYS_socket, domain, type, protocol);
            errno = {errno};
            return -1;
        }}"
    );
    Ok(format!("env LD_PRELOAD={}", preloadable(machine.directory.path(), &source)?.display()))
}

#[test]
fn sandbox_without_netlink_stops_each_private_listener_in_plain_text() -> Result<()> {
    let machine = Machine::new(&["kvstore", "kv_client", "kv_gateway", "kv_etcd"])?;
    let sandbox = failing_sockets(&machine, "domain == AF_NETLINK", "EAFNOSUPPORT")?;
    let certificates = machine.directory.path().join("certificates");
    certify(&certificates)?;
    let node = format!(
        "./kvstore --id 1 --port 19002 --data-dir tls {}",
        listen_options(&certificates, "node-1").join(" ")
    );
    let _with_tls = machine.start(ROOT, &format!("{sandbox} {node}"), "listening")?;
    let view =
        format!("./kv_client --port 19002 {} view", dial_options(&certificates, "root").join(" "));
    for (line, ready) in [
        (NODE, "listening"),
        ("./kv_gateway --port 19001", "listening"),
        ("./kv_etcd", READY),
        (view.as_str(), "/?proxy"),
    ] {
        let mut rejected = machine.start(ROOT, &format!("{sandbox} {line}"), "AF_NETLINK")?;
        rejected.prints("serve every account with --insecure")?;
        assert!(!rejected.child.0.wait()?.success(), "{line}");
        machine.start(ROOT, &format!("{sandbox} {line} --insecure"), ready)?;
    }
    Ok(())
}

#[test]
fn kernel_that_has_netlink_but_cannot_describe_sockets_serves_every_account() -> Result<()> {
    let machine = Machine::new(&["kvstore", "kv_client"])?;
    let condition = "domain == AF_NETLINK && protocol != NETLINK_ROUTE";
    let gvisor = failing_sockets(&machine, condition, "EPROTONOSUPPORT")?;
    let node = machine.start(OWNER, &format!("{gvisor} {NODE}"), "listening")?;
    node.prints("every Unix account can use")?;
    machine.kv_client(OTHER, "--port 19001 put colour blue").map(drop)
}

#[test]
fn node_of_another_account_is_rejected_whichever_side_dials() -> Result<()> {
    let machine = Machine::new(&["kvstore", "kv_client"])?;
    let first = format!("{NODE} --peers 19002 --data-dir first");
    let node = machine.start(OWNER, &first, "listening")?;
    let second = "./kvstore --id 2 --port 19002 --peers 19001 --data-dir second --insecure";
    let other = machine.spawn(OTHER, second)?;
    node.prints(&format!("rejected a connection from 127.0.0.1: the connection is {REJECTED}"))?;
    node.prints(&format!("rejected 127.0.0.1:19002: the connection is {REJECTED}"))?;
    other.prints("start the nodes with --insecure")?;

    drop(node);
    let _node = machine.start(OWNER, &format!("{first} --insecure"), "listening")?;
    machine.kv_client(OWNER, "--port 19001 put colour blue").map(drop)
}

#[test]
fn certificate_does_not_let_another_account_use_an_invitation() -> Result<()> {
    let machine = Machine::new(&["kvstore", "kv_client"])?;
    let certificates = machine.directory.path().join("certificates");
    certify(&certificates)?;
    output_of(Command::new("chmod").args(["-R", "a+rX"]).arg(&certificates))?;
    let tls = |name| listen_options(&certificates, name).join(" ");
    let client = format!("--port 19001 {}", dial_options(&certificates, "root").join(" "));
    let node = machine.start(OWNER, &format!("{NODE} {}", tls("node-1")), "listening")?;
    machine.kv_client(OTHER, &format!("{client} put colour blue"))?;
    drop(node);
    let node = machine.start(OWNER, &format!("{NODE} --join {}", tls("node-1")), "listening")?;
    let _add = machine
        .spawn(OWNER, &format!("./kv_client {client} member add 2 --address 127.0.0.1:19002"))?;
    let join = |uid| {
        let node = "./kvstore --id 2 --port 19002 --peers 19001 --join";
        machine.spawn(uid, &format!("{node} --data-dir {uid} {}", tls("node-2")))
    };
    let other = join(OTHER)?;
    node.prints(REJECTED)?;
    other.prints(REJECTED)?;

    drop(other);
    let _second = join(OWNER)?;
    let probe = format!(
        "./kvstore probe https://127.0.0.1:19002/readyz {}",
        dial_options(&certificates, "root").join(" ")
    );
    eventually("node 2 joins", || output_of(&mut machine.command(OWNER, &probe)).ok()).map(drop)
}

#[test]
fn gateway_is_private_unless_it_is_insecure() -> Result<()> {
    let machine = Machine::new(&["kvstore", "kv_gateway"])?;
    let _node = machine.start(OWNER, NODE, "listening")?;
    for options in ["", "--listen 2379", "--insecure"] {
        let gateway = machine.spawn(OWNER, &format!("./kv_gateway --port 19001 {options}"))?;
        let is_ready = || machine.curl(OTHER, 2379, "/readyz").is_ok_and(|it| it.ends_with("200"));
        eventually("the gateway is ready", || is_ready().then_some(()))?;
        assert_ok(machine.curl(OWNER, 2379, PUT));
        assert_ok(machine.curl(OTHER, 2379, "/metrics"));
        if options == "--insecure" {
            assert_ok(machine.curl(OTHER, 2379, PUT));
        } else {
            assert_rejected(machine.curl(OTHER, 2379, PUT));
            gateway.prints("--insecure")?;
        }
    }
    Ok(())
}

#[test]
fn gateway_does_not_lend_its_certificate_to_another_account() -> Result<()> {
    let machine = Machine::new(&["kvstore", "kv_gateway"])?;
    let certificates = machine.directory.path().join("certificates");
    certify(&certificates)?;
    let node = format!("{NODE} {}", listen_options(&certificates, "node-1").join(" "));
    let _node = machine.start(ROOT, &node, "listening")?;
    let tls = dial_options(&certificates, "root").join(" ");
    for (port, options) in [(2379, ""), (23790, "--listen 23790")] {
        let _gateway =
            machine.spawn(ROOT, &format!("./kv_gateway --port 19001 {tls} {options}"))?;
        let is_served = || machine.curl(ROOT, port, PUT).is_ok_and(|it| it.ends_with("200"));
        eventually("the gateway serves", || is_served().then_some(()))?;
        assert_rejected(machine.curl(OTHER, port, PUT));
    }
    Ok(())
}

#[test]
fn member_is_private_to_clients_at_its_default_address_and_to_peers_at_any() -> Result<()> {
    let machine = Machine::new(&["kv_etcd", "kv_client"])?;
    let member = machine.start(OWNER, "./kv_etcd", READY)?;
    assert_ok(machine.curl(OWNER, 2379, PUT));
    for request in [PUT, "/v3/cluster/member/list -d {}", "/events"] {
        assert_rejected(machine.curl(OTHER, 2379, request));
    }
    assert_rejected(machine.kv_client(OTHER, "get a"));
    assert_ok(machine.curl(OTHER, 2379, "/health"));
    drop(member);

    let urls = |port| {
        let url = format!("http://127.0.0.1:{port}");
        format!("--listen-client-urls {url} --advertise-client-urls {url}")
    };
    for options in ["--insecure", &urls(2379)] {
        let _member = machine.start(OWNER, &format!("./kv_etcd {options}"), READY)?;
        assert_ok(machine.curl(OTHER, 2379, PUT));
        machine.kv_client(OTHER, "put a b")?;
    }
    let member = machine.start(OWNER, &format!("./kv_etcd {}", urls(2379)), READY)?;
    let peer = "http://127.0.0.1:19002";
    let joiner = format!(
        "./kv_etcd --name b {} --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} \
         --initial-cluster default=http://localhost:2380,b={peer} --initial-cluster-state existing",
        urls(19001)
    );
    let joiner = machine.spawn(OTHER, &joiner)?;
    member.prints(REJECTED)?;
    joiner.prints("--insecure")
}

/// Promise: Unix accounts.
#[test]
fn other_account_is_served_only_while_authentication_is_on() -> Result<()> {
    let machine = Machine::new(&["kv_etcd", "kv_client"])?;
    let member = machine.start(OWNER, "./kv_etcd --root-password=secret --bcrypt-cost=4", READY)?;
    let anonymous = machine.curl(OTHER, 2379, PUT)?;
    assert!(anonymous.contains("user name is empty"), "{anonymous}");
    assert_ok(machine.curl(OTHER, 2379, "/v3/cluster/member/list -d {}"));
    let login = r#"/v3/auth/authenticate -d {"name":"root","password":"secret"}"#;
    let login: serde_json::Value =
        machine.curl(OTHER, 2379, login)?.trim_end_matches("200").parse()?;
    let token = format!("-H Authorization:{}", login["token"].as_str().context("no token")?);
    assert_ok(machine.curl(OTHER, 2379, &format!("{PUT} {token}")));

    // Authentication cannot be turned off while the member has a root password.
    drop(member);
    let _member = machine.start(OWNER, "./kv_etcd", READY)?;
    let watch = format!(r#"/v3/watch -d {{"create_request":{{"key":"YQ=="}}}} {token}"#);
    let mut json = machine.start(OTHER, &curl(2379, &watch), "created")?;
    let native = machine.spawn(OTHER, "./kv_client --user root:secret watch a")?;
    eventually("the native watch", || {
        machine.kv_client(OTHER, "--user root:secret put a seen").unwrap();
        fs::read_to_string(&native.output).ok()?.contains("seen").then_some(())
    })?;

    assert_ok(machine.curl(OWNER, 2379, &format!("/v3/auth/disable -d {{}} {token}")));
    assert_rejected(machine.curl(OTHER, 2379, &format!("{PUT} {token}")));
    assert_rejected(machine.kv_client(OTHER, "--user root:secret get a"));
    json.prints(REJECTED)?;
    json.child.0.wait()?;
    native.prints(REJECTED)
}
