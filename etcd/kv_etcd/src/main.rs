//! `kv_etcd`: a member of a kvstore cluster that takes etcd's settings. It behaves the same under
//! any file name.

// Disallow `println!` and `eprintln!`, because they panic if the output is a pipe whose reader has
// exited.
#![warn(clippy::print_stdout, clippy::print_stderr)]

use std::env;
use std::io::Write;
use std::process::ExitCode;

use anyhow::Context;
use kv_etcd::settings::{self, Invocation};
use kvstore_cli::{hide_passwords, ignore_broken_pipe, print_error};
use kvstore_process::allocator::Allocator;
use kvstore_process::{ignore_file_size_signal, memory_limit, pid_one, stdout};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// The exit status for invalid settings.
const WRONG_USAGE: u8 = 2;

fn main() -> ExitCode {
    pid_one::exit_on_signal();
    ignore_file_size_signal();
    let result =
        match settings::read(env::args_os().skip(1), env::vars_os(), memory_limit::measure_bytes())
        {
            Ok(Invocation::Serve(settings)) => return kv_etcd::run(*settings),
            Ok(Invocation::Check(settings, snapshot)) => {
                kv_etcd::check_conversion(&settings, &snapshot)
            }
            Ok(Invocation::Print(text)) => {
                ignore_broken_pipe(writeln!(stdout(), "{}", text.trim_end()))
                    .context("cannot write to standard output")
            }
            Err(error) => {
                print_error(format_args!("kv_etcd: {}", hide_passwords(&format!("{error:#}"))));
                return ExitCode::from(WRONG_USAGE);
            }
        };
    let Err(error) = result else { return ExitCode::SUCCESS };
    print_error(format_args!("kv_etcd: {error:#}"));
    ExitCode::FAILURE
}
