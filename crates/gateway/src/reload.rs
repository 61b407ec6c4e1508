//! Values that follow their files while the gateway runs.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::Context;
use kvstore_core::time::Instant;
use kvstore_support::Reloader;

/// The largest file that is read, in bytes. Without a limit, a mistyped path could exhaust memory.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// A value that is parsed from a set of files, and replaced when they change. A thread reads and parses them every
/// two seconds. While they are unusable, the previous value stays in force, and the reason is logged once a day.
pub struct Reloading<T> {
    value: T,
    /// The options and their paths, for the log.
    name: String,
    /// `None` if the value has no files.
    reloader: Option<Reloader<T>>,
}

impl<T: Send + 'static> Reloading<T> {
    /// Reads `files`, each of which is an option's name and its path, and passes their contents to `parse`.
    ///
    /// # Errors
    /// Fails if a file cannot be read or exceeds 16 MiB, or if `parse` fails. The error names the files.
    pub fn open<const N: usize>(
        files: [(&str, &Path); N],
        parse: impl Fn([&[u8]; N]) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<Self> {
        let names = files.map(|(option, path)| format!("{option} {}", path.display()));
        let name = names.join(" and ");
        let paths = files.map(|(_, path)| path.to_owned());
        let mut files = Files { names, paths, parse, in_force: [const { Vec::new() }; N], found: None };
        files.in_force = files.read()?;
        let value = files.parse(&files.in_force)?;
        let reload = move || {
            files
                .reload()
                .map_err(|error| format!("cannot reload {error:#}; the previous contents stay in force"))
        };
        // The thread need not wake the event loop, because the service's probes cause several turns per second.
        let reloader = Reloader::start(reload, || (), Instant::ZERO).context("cannot start a thread")?;
        Ok(Self { value, name, reloader: Some(reloader) })
    }

    /// Wraps a value that has no files, and so never changes.
    pub fn fixed(value: T) -> Self {
        Self { value, name: String::new(), reloader: None }
    }

    /// Returns the value that is in force.
    pub fn get(&self) -> &T {
        &self.value
    }

    /// Switches to changed files, and then returns the previous value. The event loop must call it in every turn.
    pub fn advance(&mut self, now: Instant) -> Option<T> {
        let reloader = self.reloader.as_mut()?;
        reloader.on_time(now);
        let changed = reloader.take_changed(now)?;
        log::info!("reloaded {}", self.name);
        Some(std::mem::replace(&mut self.value, changed))
    }
}

/// The state of the thread that reads the files.
struct Files<P, const N: usize> {
    names: [String; N],
    paths: [PathBuf; N],
    parse: P,
    /// The contents from which the current value was parsed.
    in_force: [Vec<u8>; N],
    /// The contents at the previous read, if they differed from `in_force`.
    found: Option<[Vec<u8>; N]>,
}

impl<T, P: Fn([&[u8]; N]) -> anyhow::Result<T>, const N: usize> Files<P, N> {
    fn read(&self) -> anyhow::Result<[Vec<u8>; N]> {
        let mut contents = [const { Vec::new() }; N];
        for ((name, path), bytes) in self.names.iter().zip(&self.paths).zip(&mut contents) {
            *bytes = read_limited(path).with_context(|| name.clone())?;
        }
        Ok(contents)
    }

    fn parse(&self, contents: &[Vec<u8>; N]) -> anyhow::Result<T> {
        (self.parse)(contents.each_ref().map(Vec::as_slice)).with_context(|| self.names.join(" and "))
    }

    /// Returns the new value once two consecutive reads agree, because a partly written file can look valid.
    fn reload(&mut self) -> anyhow::Result<Option<T>> {
        let before = self.found.take();
        let contents = self.read()?;
        if contents == self.in_force {
            return Ok(None);
        }
        self.found = Some(contents);
        let Some(contents) = before.filter(|before| self.found.as_ref() == Some(before)) else {
            return Ok(None);
        };
        let value = self.parse(&contents)?;
        (self.in_force, self.found) = (contents, None);
        Ok(Some(value))
    }
}

fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 {
        ..=MAX_FILE_BYTES => Ok(bytes),
        _ => Err(io::Error::other("the file is larger than 16 MiB: check the path")),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn change_applies_after_two_equal_reads_and_only_if_it_parses() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut files = Files {
            names: ["--number".to_owned()],
            paths: [file.path().to_owned()],
            parse: |[text]: [&[u8]; 1]| Ok(str::from_utf8(text)?.parse::<u32>()?),
            in_force: [b"1".to_vec()],
            found: None,
        };
        let results = ["1", "2", "23", "23", "23", "x", "x", "x", "23"].map(|text| {
            fs::write(file.path(), text).unwrap();
            files.reload().ok()
        });
        let (kept, failed) = (Some(None), None);
        assert_eq!(results, [kept, kept, kept, Some(Some(23)), kept, kept, failed, failed, kept]);
    }
}
