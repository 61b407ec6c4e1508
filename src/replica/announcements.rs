//! Keeps the announcements that this node has received as the leader. They are neither replicated nor stored.

use bytes::Bytes;
use kvstore_core::time::Instant;
use kvstore_core::wire::client::{ANNOUNCEMENT_TTL, Announcement, MAX_ANNOUNCEMENTS, ResponseBody};

struct Received {
    id: u64,
    at: Instant,
    payload: Bytes,
}

/// The latest announcement of each sender.
///
/// Invariant: there are at most [`MAX_ANNOUNCEMENTS`] entries, with different ids, in the order of their arrival.
#[derive(Default)]
pub(super) struct Announcements(Vec<Received>);

impl Announcements {
    /// Records an announcement, and returns the response that lists all that have not expired.
    pub(super) fn announce(&mut self, now: Instant, id: u64, payload: &[u8]) -> ResponseBody {
        let entries = &mut self.0;
        entries.retain(|entry| entry.id != id);
        // Rejecting the new one would let a process that restarts in a loop keep all others out.
        if entries.len() == MAX_ANNOUNCEMENTS {
            entries.remove(0);
        }
        entries.push(Received { id, at: now, payload: Bytes::copy_from_slice(payload) });
        let list =
            entries.iter().filter(|entry| now.since(entry.at) < ANNOUNCEMENT_TTL).map(|entry| Announcement {
                id: entry.id,
                age_ms: now.since(entry.at).as_millis() as u32,
                payload: entry.payload.clone(),
            });
        ResponseBody::Announcements(list.collect())
    }
}

#[cfg(test)]
mod tests {
    use kvstore_core::time::Duration;

    use super::*;

    fn entries(response: ResponseBody) -> Vec<Announcement> {
        let ResponseBody::Announcements(list) = response else { panic!("{response:?}") };
        list
    }

    #[test]
    fn announcement_is_listed_until_it_is_replaced_or_expires() {
        let (mut all, second) = (Announcements::default(), Duration::from_secs(1));
        let later = Instant::ZERO + second;
        all.announce(Instant::ZERO, 7, b"old");
        all.announce(later, 7, b"new");
        let other = Announcement { id: 8, age_ms: 0, payload: Bytes::new() };
        let expected = Announcement { id: 7, age_ms: 1_000, payload: "new".into() };
        assert_eq!(entries(all.announce(later + second, 8, b"")), [expected, other.clone()]);
        assert_eq!(entries(all.announce(later + ANNOUNCEMENT_TTL, 8, b"")), [other]);
    }

    #[test]
    fn full_list_drops_the_announcement_that_was_repeated_least_recently() {
        let (mut all, limit) = (Announcements::default(), MAX_ANNOUNCEMENTS as u64);
        for id in (0..limit).chain([0]) {
            all.announce(Instant::ZERO, id, b"");
        }
        let list = entries(all.announce(Instant::ZERO, limit, b""));
        assert!(list.iter().map(|entry| entry.id).eq((2..limit).chain([0, limit])), "{list:?}");
    }
}
