//! Hides the members' addresses from a client that cannot use them, for example because they
//! require TLS and it has none. Given the addresses, the client would dial the leader and give up
//! when that failed, although this node would relay its requests.

use kvstore_protocol::client::{RequestError, Response, ResponseBody};
use kvstore_protocol::hello::MemberAddress;

pub(crate) fn hide_addresses<'a>(members: impl IntoIterator<Item = &'a mut MemberAddress>) {
    for member in members {
        member.address.clear();
    }
}

/// Returns a copy of `response` without client addresses, or `None` if a response of its kind has
/// none.
pub(crate) fn without_addresses(response: &Response) -> Option<Response> {
    let body = match &response.body {
        ResponseBody::Status(status) => {
            let mut status = status.clone();
            hide_addresses(&mut status.members);
            ResponseBody::Status(status)
        }
        ResponseBody::Members(list) => {
            let mut list = list.clone();
            for member in &mut list.members {
                member.record.address.clear();
            }
            ResponseBody::Members(list)
        }
        ResponseBody::Error(RequestError::NotLeader { term, leader }) => {
            let mut leader = leader.clone();
            hide_addresses(&mut leader);
            ResponseBody::Error(RequestError::NotLeader { term: *term, leader })
        }
        _ => return None,
    };
    Some(Response { body, ..*response })
}
