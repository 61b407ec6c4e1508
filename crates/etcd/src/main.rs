//! `kv_etcd`: a member of a kvstore cluster that takes etcd's settings. It behaves the same under any file name.

// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

use std::env;
use std::io::Write;
use std::process::ExitCode;

use kv_etcd::settings::{self, Invocation};
use kvstore_support::process;
use kvstore_support::terminal::allocator::Allocator;
use kvstore_support::terminal::{ignore_broken_pipe, ignore_file_size_signal, pid_one, print_error, stdout};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The exit status for invalid settings.
const WRONG_USAGE: u8 = 2;

fn main() -> ExitCode {
    pid_one::exit_on_signal();
    ignore_file_size_signal();
    match settings::read(env::args_os().skip(1), env::vars_os(), process::memory_limit_bytes()) {
        Ok(Invocation::Serve(settings)) => kv_etcd::run(*settings),
        Ok(Invocation::Check(settings, snapshot)) => {
            let Err(error) = kv_etcd::check_conversion(&settings, &snapshot) else {
                return ExitCode::SUCCESS;
            };
            print_error(format_args!("kv_etcd: {error:#}"));
            ExitCode::FAILURE
        }
        Ok(Invocation::Print(text)) => {
            let Err(error) = ignore_broken_pipe(writeln!(stdout(), "{}", text.trim_end())) else {
                return ExitCode::SUCCESS;
            };
            print_error(format_args!("kv_etcd: cannot write to standard output: {error}"));
            ExitCode::FAILURE
        }
        Err(error) => {
            print_error(format_args!("kv_etcd: {error:#}"));
            ExitCode::from(WRONG_USAGE)
        }
    }
}
