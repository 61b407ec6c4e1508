//! The etcd calls that the load driver can send.
//!
//! The field numbers are those of etcd's `rpc.proto`.

use anyhow::{Result, ensure};

use super::driver::Protocol;
use super::grpc::{Channel, Received};
use super::protobuf::{self, Message};
use super::work::Op;

/// Puts and gets as unary gRPC calls.
#[derive(Default)]
pub(crate) struct Unary {
    channel: Channel,
}

impl Protocol for Unary {
    fn greet(&mut self, out: &mut Vec<u8>) {
        self.channel.greet(out);
    }

    fn ask(&mut self, number: u64, op: Op, key: &[u8], value: &[u8], out: &mut Vec<u8>) {
        let request = Message::default().bytes(1, key);
        let (path, request) = match op {
            Op::Put => ("/etcdserverpb.KV/Put", request.bytes(2, value)),
            // Field 7, `serializable`, reads from the node's local state.
            Op::StaleGet => ("/etcdserverpb.KV/Range", request.number(7, 1)),
            Op::Get => ("/etcdserverpb.KV/Range", request),
        };
        self.channel.call(number, path, request.as_ref(), out);
    }

    fn take(&mut self, input: &[u8], out: &mut Vec<u8>, done: &mut Vec<u64>) -> Result<usize> {
        self.channel.take(input, out, |call, received| {
            if matches!(received, Received::End) {
                done.push(call);
            }
        })
    }
}

/// Transactions that update one key as Kubernetes does: put it if its mod revision is the expected one, and
/// read it otherwise. They replace the driver's operation and key, and only one may be in flight.
pub(crate) struct Updates {
    channel: Channel,
    key: String,
    /// The revision of the last update, or 0 before the key exists.
    mod_revision: u64,
}

impl Updates {
    /// Creates the updates of `key`, which must not exist and must have no other writer.
    pub(crate) fn new(key: String) -> Self {
        Self { channel: Channel::default(), key, mod_revision: 0 }
    }
}

impl Protocol for Updates {
    fn greet(&mut self, out: &mut Vec<u8>) {
        self.channel.greet(out);
    }

    fn ask(&mut self, number: u64, _: Op, _: &[u8], value: &[u8], out: &mut Vec<u8>) {
        const TARGET_MOD: u64 = 2;
        let key = &self.key;
        let compare = Message::default().number(2, TARGET_MOD).bytes(3, key).number(6, self.mod_revision);
        let put = Message::default().bytes(2, Message::default().bytes(1, key).bytes(2, value));
        let get = Message::default().bytes(1, Message::default().bytes(1, key));
        let request = Message::default().bytes(1, compare).bytes(2, put).bytes(3, get);
        self.channel.call(number, "/etcdserverpb.KV/Txn", request.as_ref(), out);
    }

    fn take(&mut self, input: &[u8], out: &mut Vec<u8>, done: &mut Vec<u64>) -> Result<usize> {
        let mut response = None;
        let taken = self.channel.take(input, out, |call, received| match received {
            Received::Message(message) => response = Some(message.to_vec()),
            Received::End => done.push(call),
        })?;
        if let Some(response) = response {
            ensure!(protobuf::number(&response, 2)? == 1, "the mod revision of {} has changed", self.key);
            self.mod_revision = protobuf::number(protobuf::bytes(&response, &[1])?, 3)?;
        }
        Ok(taken)
    }
}
