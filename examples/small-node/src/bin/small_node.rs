//! Runs one node until it is killed. A node needs no shutdown, because it must survive a crash.

use std::convert::Infallible;
use std::io;
use std::process::ExitCode;

use log::error;
use small_node::node::Node;
use small_node::options::Options;

fn main() -> ExitCode {
    let options = Options::from_command_line();
    let Err(error) = run(&options);
    let (port, log) = (options.members.port(), options.log_path.display());
    error!("the node with port {port} and log {log} has failed: {error}");
    ExitCode::FAILURE
}

fn run(options: &Options) -> io::Result<Infallible> {
    let mut node = Node::start(options)?;
    loop {
        node.turn()?;
    }
}
