//! Proptest strategies for the requests and responses of `kv_client du`, `locks` and `log`.

use kvstore_core::types::{LeaseId, Revision};
use kvstore_protocol::client::*;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use super::values::{key, socket_address, text, value};

pub(super) fn request() -> impl Strategy<Value = RequestBody> {
    prop_oneof![
        (value(), cursor()).prop_map(|(prefix, from)| RequestBody::Usage { prefix, from }),
        (value(), value()).prop_map(|(prefix, from)| RequestBody::LeasedKeys { prefix, from }),
        (key(), any::<u64>(), log_cursor()).prop_map(|(key, since_unix_ms, from)| {
            RequestBody::Log { keys: KeyRange::key(key), since_unix_ms, from }
        }),
        (key(), log_cursor(), any::<u64>()).prop_map(|(key, from, until)| {
            RequestBody::Changes { keys: KeyRange::key(key), from, until: Revision(until) }
        }),
        (key(), any::<(u64, bool)>()).prop_map(|(key, (revision, continues))| {
            RequestBody::Past { keys: KeyRange::key(key), revision: Revision(revision), continues }
        }),
    ]
}

pub(super) fn response() -> impl Strategy<Value = ResponseBody> {
    let usage = (vec(segment(), 0..3), option::of(cursor()), any::<u64>());
    prop_oneof![
        usage.prop_map(|(segments, next, lease_bytes)| {
            ResponseBody::Usage(UsagePage { segments, next, lease_bytes })
        }),
        (vec(leased_key(), 0..2), option::of(key()))
            .prop_map(|(keys, next)| ResponseBody::LeasedKeys(LeasedKeysPage { keys, next })),
    ]
}

/// Returns the responses that say who has changed keys.
pub(super) fn attributed_response() -> impl Strategy<Value = ResponseBody> {
    prop_oneof![
        (any::<[u64; 2]>(), vec(log_entry(), 0..2), option::of(log_cursor())).prop_map(
            |([oldest, oldest_unix_ms], entries, next)| {
                let oldest = Revision(oldest);
                ResponseBody::Log(LogPage { oldest, oldest_unix_ms, entries, next })
            }
        ),
        (any::<(u64, bool)>(), option::of(log_cursor())).prop_map(
            |((oldest, is_limited), next)| {
                ResponseBody::Changes(ChangePage {
                    oldest: Revision(oldest),
                    is_limited,
                    events: Vec::new(),
                    next,
                })
            }
        ),
        option::of(key()).prop_map(|next| {
            let mut page = PastPage::default();
            page.next = next;
            ResponseBody::Past(page)
        }),
        vec(attribution(), 0..3).prop_map(|attributions| ResponseBody::AttributedEvents {
            events: Vec::new(),
            complete: Revision(1),
            attributions,
        }),
    ]
}

fn log_cursor() -> impl Strategy<Value = LogCursor> {
    any::<(u64, u32)>().prop_map(|(at, skip)| LogCursor { revision: Revision(at), skip })
}

fn attribution() -> impl Strategy<Value = Attribution> {
    let actor =
        prop_oneof![Just(Actor::Unknown), text().prop_map(Actor::User), Just(Actor::LeaseEnd)];
    (any::<u64>(), actor).prop_map(|(unix_ms, actor)| Attribution { unix_ms, actor })
}

fn log_entry() -> impl Strategy<Value = LogEntry> {
    (any::<([u64; 3], bool)>(), attribution(), key(), option::of(value())).prop_map(
        |(([at, puts, deletes], truncated), attribution, key, value)| LogEntry {
            revision: Revision(at),
            attribution,
            puts,
            deletes,
            key,
            value,
            truncated,
        },
    )
}

fn cursor() -> impl Strategy<Value = UsageCursor> {
    (value(), any::<u64>()).prop_map(|(key, at)| UsageCursor { key, revision: Revision(at) })
}

fn segment() -> impl Strategy<Value = SegmentUsage> {
    (value(), any::<[u64; 4]>()).prop_map(
        |(segment, [keys, live_bytes, changes, history_bytes])| SegmentUsage {
            segment,
            usage: SpaceUsage { keys, live_bytes, changes, history_bytes },
        },
    )
}

fn leased_key() -> impl Strategy<Value = LeasedKey> {
    let origin = prop_oneof![
        Just(LeaseOrigin::Unknown),
        text().prop_map(LeaseOrigin::Address),
        text().prop_map(LeaseOrigin::Member),
    ];
    let caller = (option::of(socket_address()), any::<bool>());
    (key(), any::<([u64; 5], i64, bool)>(), caller, option::of(text()), origin).prop_map(
        |(key, (numbers, lease, is_age_exact), (caller_address, is_proxied), user, origin)| {
            let [created, value_bytes, age_ms, ttl_ms, remaining_ms] = numbers;
            LeasedKey {
                key,
                create_revision: Revision(created),
                value_bytes,
                age_ms,
                is_age_exact,
                lease: LeaseId(lease),
                ttl_ms,
                remaining_ms,
                caller_address,
                is_proxied,
                user,
                origin,
                is_key_lease: is_proxied,
                // The tests append a field, which must follow the last known one.
                short_value: "value".into(),
            }
        },
    )
}
