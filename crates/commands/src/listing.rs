//! Lists one level of the keys with a prefix, like a directory.

use kvstore_client::{Bytes, KeyRange, KeyValue, RangeEnd};

/// The most keys that one request of a listing asks for.
const MAX_PAGE_KEYS: u64 = 4096;

/// One line of a listing.
pub(crate) enum Entry<'a> {
    Key(&'a KeyValue),
    /// The start of one or more keys, up to and including the separator.
    Folder(&'a [u8]),
}

/// The position of a listing. It does no I/O: read the [`next_page`](Self::next_page), and pass its
/// pairs to [`on_page`](Self::on_page).
pub(crate) struct Listing<'a> {
    prefix_bytes: usize,
    separator: &'a [u8],
    /// The keys after the last entry, or `None` if there are none.
    rest: Option<KeyRange>,
    page_keys: u64,
}

impl<'a> Listing<'a> {
    /// Starts a listing of `prefix`. The `separator` must not be empty.
    pub(crate) fn new(prefix: Vec<u8>, separator: &'a [u8]) -> Self {
        let prefix_bytes = prefix.len();
        Self { prefix_bytes, separator, rest: Some(KeyRange::prefix(prefix)), page_keys: 2 }
    }

    /// Returns the keys to read next and the limit for that read, or `None` at the end.
    pub(crate) fn next_page(&self) -> Option<(KeyRange, u64)> {
        Some((self.rest.clone()?, self.page_keys))
    }

    /// Returns the entries among `pairs`. `more` says whether their range has further keys.
    pub(crate) fn on_page<'p>(&mut self, pairs: &'p [KeyValue], more: bool) -> Vec<Entry<'p>> {
        let mut entries = Vec::new();
        for pair in pairs {
            let mut windows = pair.key[self.prefix_bytes..].windows(self.separator.len());
            let found = windows.position(|window| window == self.separator);
            match found.map(|at| &pair.key[..self.prefix_bytes + at + self.separator.len()]) {
                None => entries.push(Entry::Key(pair)),
                Some(name) if matches!(entries.last(), Some(Entry::Folder(it)) if *it == name) => {}
                Some(name) => entries.push(Entry::Folder(name)),
            }
        }
        let start = entries.last().filter(|_| more).and_then(Entry::successor);
        let rest = self.rest.take().zip(start).map(|(keys, start)| KeyRange { start, ..keys });
        self.rest = rest.filter(|keys| !keys.is_empty());
        // Pages grow while most of their keys are entries, and shrink among large folders. The work
        // is therefore in proportion to the entries, and not to the keys inside the folders.
        self.page_keys = (2 * entries.len() as u64).min(MAX_PAGE_KEYS);
        entries
    }
}

impl Entry<'_> {
    /// Returns the lowest key above all keys of this entry, if there is one.
    fn successor(&self) -> Option<Bytes> {
        match self {
            Entry::Key(pair) => Some([&pair.key[..], b"\0"].concat().into()),
            Entry::Folder(name) => match KeyRange::prefix(name.to_vec()).end {
                RangeEnd::Before(end) => Some(end),
                RangeEnd::Single | RangeEnd::Unbounded => None,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lists `prefix` among the sorted `keys`. Also returns the numbers of requests and of keys
    /// read.
    fn list(keys: &[String], prefix: &str, separator: &str) -> (Vec<String>, usize, usize) {
        let mut listing = Listing::new(prefix.into(), separator.as_bytes());
        let (mut names, mut requests, mut read) = (Vec::new(), 0, 0);
        while let Some((range, limit)) = listing.next_page() {
            let found = keys.iter().filter(|key| range.contains(key.as_bytes()));
            let mut pairs = found.map(|key| KeyValue::new(key.clone().into(), Bytes::new()));
            let page = Vec::from_iter(pairs.by_ref().take(limit as usize));
            (requests, read) = (requests + 1, read + page.len());
            for entry in listing.on_page(&page, pairs.next().is_some()) {
                names.push(match entry {
                    Entry::Key(pair) => pair.key.escape_ascii().to_string(),
                    Entry::Folder(name) => format!("[{}]", name.escape_ascii()),
                });
            }
        }
        (names, requests, read)
    }

    #[test]
    fn listing_has_each_key_and_folder_of_one_level_once() {
        let keys = ["a/", "a/b", "a/b/", "a/b/c", "a/b/d/e", "a/b0", "a/c::d", "a/c::e", "a0"];
        let keys = keys.map(String::from);
        for (prefix, separator, expected) in [
            ("", "/", "[a/] a0"),
            ("a/", "/", "a/ a/b [a/b/] a/b0 a/c::d a/c::e"),
            ("a/c", "::", "[a/c::]"),
            ("b", "/", ""),
        ] {
            assert_eq!(list(&keys, prefix, separator).0.join(" "), expected);
        }
    }

    #[test]
    fn large_folders_are_skipped_and_small_ones_share_requests() {
        let keys_in = |folders: usize| {
            Vec::from_iter((0..3_000).map(|n| format!("{:04}/{n:04}", n * folders / 3_000)))
        };
        let (names, requests, read) = list(&keys_in(3), "", "/");
        assert_eq!((names.len(), requests, read), (3, 4, 6));
        let (names, requests, read) = list(&keys_in(3_000), "", "/");
        assert_eq!((names.len(), requests, read), (3_000, 11, 3_000));
    }
}
