//! The files that a configuration consists of: its own, and those that it names, such as scripts
//! and keys.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::file_stamp::FileStamp;

/// The files that a configuration names, with the stamp of each from before it was read.
pub(crate) type NamedFiles = BTreeMap<PathBuf, Option<FileStamp>>;

/// Records the stamps of files that will be read next.
pub(crate) fn record_stamps(files: &mut NamedFiles, named: Vec<PathBuf>) {
    for file in named {
        files.entry(file).or_insert_with_key(|path| FileStamp::at(path));
    }
}

/// The files of a configuration, with the stamp of each from before it was last read.
pub(crate) struct WatchedFiles {
    config: Option<PathBuf>,
    seen: BTreeMap<PathBuf, Option<FileStamp>>,
    /// The stamps of the last poll, if they had changed.
    changing: Option<BTreeMap<PathBuf, Option<FileStamp>>>,
}

impl WatchedFiles {
    /// Begins with the configuration file. Call this before reading it.
    pub(crate) fn new(config: Option<&Path>) -> Self {
        let mut files =
            Self { config: config.map(Path::to_owned), seen: BTreeMap::new(), changing: None };
        files.mark_read();
        files
    }

    /// Follows these files beside the configuration's own, and no others. Their stamps are from
    /// before they were read.
    pub(crate) fn follow(&mut self, named: NamedFiles) {
        self.seen.retain(|path, _| named.contains_key(path) || Some(path) == self.config.as_ref());
        for (file, stamp) in named {
            self.seen.entry(file).or_insert(stamp);
        }
    }

    /// Remembers the current version of each file, which will be read next.
    pub(crate) fn mark_read(&mut self) {
        let files = self.config.iter().chain(self.seen.keys()).cloned();
        self.seen = files.map(|path| (path.clone(), FileStamp::at(&path))).collect();
        self.changing = None;
    }

    /// Returns true if a file has changed since it was read, and is complete: it did not change
    /// between two calls.
    pub(crate) fn poll_changes(&mut self) -> bool {
        // A missing file is being replaced.
        let stamp = |(path, seen): (&PathBuf, &Option<FileStamp>)| {
            (path.clone(), FileStamp::at(path).or(*seen))
        };
        let stamps: BTreeMap<_, _> = self.seen.iter().map(stamp).collect();
        if stamps == self.seen {
            self.changing = None;
            return false;
        }
        let is_stable = self.changing.as_ref() == Some(&stamps);
        self.changing = Some(stamps);
        is_stable
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{remove_file, write};

    use super::*;

    #[test]
    fn a_change_counts_once_it_is_complete() {
        let named = |file: &Path| {
            let mut files = NamedFiles::new();
            record_stamps(&mut files, vec![file.to_owned()]);
            files
        };
        let folder = tempfile::tempdir().unwrap();
        let [config, script, other] =
            ["proxy.yaml", "a.lua", "b.lua"].map(|name| folder.path().join(name));
        write(&config, "one").unwrap();
        write(&script, "one").unwrap();
        let mut files = WatchedFiles::new(Some(&config));
        files.follow(named(&script));
        assert!(!files.poll_changes());

        write(&script, "two!").unwrap();
        assert!(!files.poll_changes(), "it may still be written");
        write(&script, "two, three").unwrap();
        assert!(!files.poll_changes());
        assert!(files.poll_changes());
        files.mark_read();
        assert!(!files.poll_changes() && !files.poll_changes());

        remove_file(&config).unwrap();
        assert!(!files.poll_changes() && !files.poll_changes());
        write(&config, "another").unwrap();
        assert!(!files.poll_changes() && files.poll_changes());
        files.mark_read();

        files.follow(named(&other));
        write(&script, "nobody reads this").unwrap();
        assert!(!files.poll_changes() && !files.poll_changes());
        write(&other, "new").unwrap();
        assert!(!files.poll_changes() && files.poll_changes());
    }
}
