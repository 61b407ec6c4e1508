//! Runs the comparison's load against the floor, a minimal program that only writes to two of three disks.

use std::time::Duration;

use anyhow::Result;
use testkit::load::Ports;

use super::driver::{Measured, Protocol, run};
use super::work::{Op, Work};
use crate::floor::processes::{ACK_BYTES, Floor, RECORD_BYTES};

/// Measures puts, the only operation that the floor supports.
pub(crate) fn measure(work: Work, time: Duration) -> Result<Measured> {
    let ports = Ports::claim(3)?;
    let ports = [0, 1, 2].map(|place| ports.number(place));
    let _floor = Floor::start(ports)?;
    run(&ports[..1], work, time, || Bare)
}

/// The floor's protocol: a request is a record that starts with its number, and the response is that number.
struct Bare;

impl Protocol for Bare {
    fn greet(&mut self, _: &mut Vec<u8>) {}

    fn ask(&mut self, number: u64, _: Op, _: &[u8], _: &[u8], out: &mut Vec<u8>) {
        let end = out.len() + RECORD_BYTES;
        out.extend_from_slice(&number.to_le_bytes());
        out.resize(end, b'r');
    }

    fn take(&mut self, input: &[u8], _: &mut Vec<u8>, done: &mut Vec<u64>) -> Result<usize> {
        let (numbers, rest) = input.as_chunks::<ACK_BYTES>();
        done.extend(numbers.iter().map(|number| u64::from_le_bytes(*number)));
        Ok(input.len() - rest.len())
    }
}
