//! The rule by which `kv_client du` and `kv_client top` group keys into prefixes.
//!
//! A key consists of *segments*, and a prefix is always a whole number of them. A segment ends
//! after a separator, which is any byte that cannot be part of a word. The key's first word also
//! ends before a digit, so that `user123` has a prefix too.
//!
//! Where a segment ends does not depend on the rest of the key. The keys that share a segment are
//! therefore adjacent in key order, and can be added up in one pass with fixed memory.

/// The most levels in the result of [`prefix_of`]. Three are enough to include a Kubernetes
/// namespace, as in `/registry/pods/default/`.
const MAX_LEVELS: usize = 3;
/// [`prefix_of`] looks at no more than this many bytes of a key.
const MAX_PREFIX_BYTES: usize = 127;

/// Returns whether `byte` ends a segment: it is punctuation, a space, a control character, or a
/// byte that UTF-8 never uses.
#[must_use]
pub fn is_separator(byte: u8) -> bool {
    byte.is_ascii() && !byte.is_ascii_alphanumeric() || byte > 0xf4
}

/// Returns whether `byte` is a separator that ends a level of a hierarchy. The other separators
/// also occur within names, as in `kube-system`.
fn ends_level(byte: u8) -> bool {
    matches!(byte, b'/' | b':')
}

/// Returns the segments of `rest`, which is the part of a key that follows `prefix`.
pub fn segments<'a>(prefix: &[u8], mut rest: &'a [u8]) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let has_word = |bytes: &[u8]| !bytes.iter().copied().all(is_separator);
    let mut is_first_word = !has_word(prefix);
    std::iter::from_fn(move || {
        let is_end = |&end: &usize| {
            is_separator(rest[end - 1]) || is_first_word && rest[end].is_ascii_digit()
        };
        let segment;
        (segment, rest) = rest.split_at((1..rest.len()).find(is_end).unwrap_or(rest.len()));
        is_first_word &= !has_word(segment);
        (!segment.is_empty()).then_some(segment)
    })
}

/// Returns `rest` up to and including its first `/` or `:`, or all of it if it has neither.
#[must_use]
pub fn first_level(rest: &[u8]) -> &[u8] {
    rest.split_inclusive(|byte| ends_level(*byte)).next().unwrap_or_default()
}

/// Returns the length of the segments that two keys share after `prefix`, in bytes. `first` and
/// `second` are their remaining parts. Returns `None` if they differ in their first segment.
#[must_use]
pub fn shared_length(prefix: &[u8], first: &[u8], second: &[u8]) -> Option<usize> {
    let pairs = segments(prefix, first).zip(segments(prefix, second));
    let length = pairs.take_while(|(one, other)| one == other).map(|(one, _)| one.len()).sum();
    (length > 0 || first == second).then_some(length)
}

/// Returns the one prefix under which a key, or a range that starts at it, is counted.
///
/// The prefix is the key's first three levels, each of which ends with `/` or `:`. It stops at a
/// colon, because an id usually follows there. For a key without levels, it is the first segment.
/// The result is never empty: it is a zero byte for a range of all keys, as in etcd's API.
#[must_use]
pub fn prefix_of(key: &[u8]) -> &[u8] {
    if key.is_empty() {
        return b"\0";
    }
    let key = &key[..key.len().min(MAX_PREFIX_BYTES)];
    let (root, rest) = key.split_at(usize::from(key[0] == b'/'));
    let (mut length, mut end, mut levels) = (root.len(), None, 0);
    for segment in segments(root, rest) {
        length += segment.len();
        end.get_or_insert(length);
        if ends_level(key[length - 1]) {
            (end, levels) = (Some(length), levels + 1);
            if levels == MAX_LEVELS || key[length - 1] == b':' {
                break;
            }
        }
    }
    &key[..end.unwrap_or(length)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_groups_the_keys_of_kubernetes_patroni_and_flat_layouts() {
        for (key, prefix) in [
            ("/registry/pods/kube-system/web-1", "/registry/pods/kube-system/"),
            ("/registry/pods/", "/registry/pods/"),
            ("/registry/minions/node-1", "/registry/minions/"),
            ("/registry/example.com/widgets/shop/a", "/registry/example.com/widgets/"),
            ("/service/main/leader", "/service/main/"),
            ("/service/main/members/db1", "/service/main/members/"),
            ("jobs/17", "jobs/"),
            ("v1/jobs", "v1/"),
            ("session:ab12", "session:"),
            ("user:17:profile", "user:"),
            ("a/b:c", "a/b:"),
            ("order-000123", "order-"),
            ("user_ab", "user_"),
            ("com.example.flag", "com."),
            ("user123", "user"),
            ("größe", "größe"),
            ("\u{1}\u{7}x", "\u{1}"),
            ("/counter", "/counter"),
            ("/", "/"),
            ("42", "4"),
            ("", "\0"),
        ] {
            assert_eq!(prefix_of(key.as_bytes()), prefix.as_bytes(), "{key}");
        }
        assert_eq!(prefix_of(b"\xff\x80\x81"), b"\xff");
    }

    #[test]
    fn keys_share_only_whole_segments() {
        for (prefix, first, second, length) in [
            ("", "job-17", "job-18", Some(4)),
            ("", "user17", "user18", Some(4)),
            ("/", "user17", "user18", Some(4)),
            ("pods/", "team1/", "team2/", None),
            ("pods/", "kube-system/", "kube-system/", Some(12)),
            ("pods/", "kube-system/", "kube-public/", Some(5)),
            ("a", "", "", Some(0)),
            ("a", "", "b", None),
        ] {
            let shared = shared_length(prefix.as_bytes(), first.as_bytes(), second.as_bytes());
            assert_eq!(shared, length, "{prefix} {first} {second}");
        }
    }
}
