//! Runs one node until it is killed. A node needs no shutdown, because it must survive a crash.

use std::convert::Infallible;
use std::io;
use std::process::ExitCode;

use log::error;
use small_node::node::Node;
use small_node::options::{Options, start_logging};

fn main() -> ExitCode {
    start_logging();
    let options = Options::from_command_line();
    let Err(error) = run(&options);
    let directory = options.data_dir.display();
    error!("the node with port {} and directory {directory} has failed: {error}", options.port);
    ExitCode::FAILURE
}

fn run(options: &Options) -> io::Result<Infallible> {
    let mut node = Node::start(options)?;
    loop {
        node.turn()?;
    }
}
