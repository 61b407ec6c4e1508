//! Rehearses the operator's steps in `README.md`, with nothing but the service's own program.

use std::error::Error;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use kvstore_local_cluster::{Port, TIMEOUT, free_ports};
use tempfile::TempDir;

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

/// A machine for three instances. Each has a port for its node, and one for HTTP.
struct Site {
    directory: TempDir,
    ports: Vec<Port>,
}

/// A running instance. Dropping it kills the process.
struct Copy(Child);

impl Site {
    fn address(&self, id: usize) -> String {
        self.ports[id - 1].address()
    }

    fn command(&self, words: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_primary"));
        command.args(words.split(' ')).current_dir(&self.directory).env("PRIMARY_CERTS", "certs");
        command
    }

    fn run(&self, words: &str) -> Result<String> {
        let output = self.command(words).output()?;
        assert!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Starts the instance `id`, which knows the first `size` instances.
    fn start(&self, id: usize, size: usize) -> Result<Copy> {
        let addresses = Vec::from_iter((1..=size).map(|id| self.address(id))).join(" ");
        let mut command = self.command(&format!("{id} data-{id} {addresses}"));
        command.env("PRIMARY_HTTP", self.ports[id + 2].address());
        command.envs((size > 1).then_some(("PRIMARY_JOIN", "1")));
        Ok(Copy(command.stdout(Stdio::piped()).spawn()?))
    }

    /// Waits until the page `path` of the instance `id` contains `text`.
    fn wait_for_page(&self, id: usize, path: &str, text: &str) {
        let get = || -> Result<String> {
            let (mut stream, mut page) =
                (TcpStream::connect(self.ports[id + 2].address())?, String::new());
            write!(stream, "GET {path} HTTP/1.0\r\n\r\n")?;
            stream.read_to_string(&mut page)?;
            Ok(page)
        };
        let began = Instant::now();
        while !get().is_ok_and(|page| page.contains(text)) {
            assert!(began.elapsed() < TIMEOUT, "{path} lacks {text:?}: {:?}", get());
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    fn lose_disk(&self, id: usize) -> Result {
        Ok(fs::remove_dir_all(self.directory.path().join(format!("data-{id}")))?)
    }
}

impl Copy {
    /// Returns the first invoice number that this instance issues.
    fn first_invoice(&mut self) -> Result<u64> {
        let mut lines = BufReader::new(self.0.stdout.as_mut().ok_or("no output")?).lines();
        let number =
            lines.find_map(|line| line.ok()?.split_once("issues invoice ")?.1.parse().ok());
        Ok(number.ok_or("the instance has exited")?)
    }
}

impl Drop for Copy {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

#[test]
fn service_grows_with_tls_replaces_a_copy_and_recovers_from_the_loss_of_a_majority() -> Result {
    let site = Site { directory: TempDir::new()?, ports: free_ports(6)? };
    let at = site.address(1);
    for name in ["node-1 127.0.0.1", "node-2 127.0.0.1", "node-3 127.0.0.1", "operator"] {
        site.run(&format!("certificate {name}"))?;
    }
    let mut first = site.start(1, 1)?;
    assert_eq!(first.first_invoice()?, 1);
    site.wait_for_page(1, "/health", "200 OK");
    site.wait_for_page(1, "/metrics", "\nkvstore_has_leader 1\n");

    let refused = site.command(&format!("add {at} 2 {}", site.address(2))).output()?;
    assert!(String::from_utf8(refused.stderr)?.contains("with_join"));
    drop(first);
    let first = site.start(1, 3)?;
    site.wait_for_page(1, "/health", "200 OK");

    let [second, third] = [site.start(2, 3)?, site.start(3, 3)?];
    site.wait_for_page(2, "/health", "add it to the cluster");
    for id in [2, 3] {
        site.run(&format!("add {at} {id} {}", site.address(id)))?;
    }
    assert_eq!(site.run(&format!("members {at}"))?.matches("Voter").count(), 3);

    drop(third);
    site.lose_disk(3)?;
    let third = site.start(3, 3)?;
    site.wait_for_page(3, "/health", "replace the member");
    site.run(&format!("replace {at} 3"))?;
    site.wait_for_page(3, "/health", "200 OK");

    site.run(&format!("backup {at} invoices.backup"))?;
    drop((second, third));
    [2, 3].into_iter().try_for_each(|id| site.lose_disk(id))?;
    site.wait_for_page(1, "/health", "waits for the members at");
    drop(first);
    let path = |name| site.directory.path().join(name);
    fs::rename(path("data-1"), path("survivor"))?;
    site.run(&format!("restore invoices.backup 1 from-backup {at}"))?;
    site.run(&format!("restore survivor 1 data-1 {at}"))?;
    let mut first = site.start(1, 3)?;
    assert!(first.first_invoice()? > 1);
    let _second = site.start(2, 3)?;
    site.run(&format!("add {at} 2 {}", site.address(2)))?;
    site.wait_for_page(2, "/health", "200 OK");
    Ok(())
}
