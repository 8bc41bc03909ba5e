//! Puts the files of a bundle in place, and keeps a record of them.
//!
//! The record is written before the files. So after an interruption the next run still knows which
//! units need a restart, and does not take an old file for the operator's own edit.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use mandoline_core::model::user_error::UserError;
use serde::{Deserialize, Serialize};

use crate::bundle::{Bundle, Manifest, below};
use crate::files::{self, Readers, cannot, digest};

/// The content of `installed.json`.
#[derive(Serialize, Deserialize)]
pub(super) struct Installation {
    pub(super) manifest: Manifest,
    /// The files that no process is known to have read yet, each with the digest of its old text.
    replaced: BTreeMap<String, String>,
}

impl Installation {
    pub(super) fn read(root: &Path) -> Result<Option<Self>, UserError> {
        files::read_record(&below(root, RECORD))
    }

    /// Refuses a bundle that must not follow the installed one.
    pub(super) fn check_successor(&self, next: &Manifest) -> Result<(), UserError> {
        let Manifest { cluster, host, version, .. } = &self.manifest;
        if next.cluster != *cluster {
            Err(UserError::new("the bundle is of another cluster")
                .because(format!("its CA is {}, and this host's is {cluster}", next.cluster))
                .try_this("run `mandoline setup` with the --dir that made this host's bundle"))
        } else if next.host != *host {
            Err(UserError::new(format!("this host is installed as {host}, not as {}", next.host)))
        } else if next.version < *version {
            Err(UserError::new("this host has a newer bundle").try_this("copy the bundle again"))
        } else {
            Ok(())
        }
    }

    /// Writes the files below `root`, except for those that the operator has edited.
    pub(super) fn place(
        root: &Path,
        bundle: &Bundle,
        before: Option<Self>,
        readers_of: impl Fn(&str) -> Result<Readers, UserError>,
    ) -> Result<Self, UserError> {
        let (known, mut replaced) =
            before.map(|it| (it.manifest.digests, it.replaced)).unwrap_or_default();
        let mut writes = Vec::new();
        for (path, wanted) in &bundle.manifest.digests {
            let file = below(root, path);
            let found = files::read(&file)?.map(digest);
            let Some(last) = known.get(path) else {
                if found.is_some_and(|found| found != *wanted) {
                    let copy = file.with_added_extension("before-install");
                    fs::rename(&file, copy).map_err(cannot("move", &file))?;
                }
                writes.push(path);
                continue;
            };
            let ours = [Some(wanted), Some(last), replaced.get(path)];
            let is_edited = found.is_some() && !ours.contains(&found.as_ref());
            if !is_edited && found.as_ref() != Some(wanted) {
                replaced.insert(path.clone(), found.unwrap_or_default());
                writes.push(path);
            } else if last != wanted {
                if is_edited {
                    ask_to_merge(&file, &bundle.texts[path], readers_of(path)?)?;
                }
                replaced.insert(path.clone(), last.clone());
            }
        }
        for (path, last) in known.iter().filter(|(path, _)| !bundle.texts.contains_key(*path)) {
            let file = below(root, path);
            if files::read(&file)?.is_some_and(|found| digest(found) == *last) {
                files::remove(&file)?;
            }
        }

        let installation = Self { manifest: bundle.manifest.clone(), replaced };
        files::write_record(&below(root, RECORD), &installation)?;
        for path in writes {
            files::write(&below(root, path), &bundle.texts[path], readers_of(path)?)?;
        }
        Ok(installation)
    }

    /// Returns true if a running process may still have an older text of this file.
    pub(super) fn has_replaced(&self, path: &str) -> bool {
        self.replaced.contains_key(path)
    }

    /// Records that all files are in force.
    pub(super) fn finish(mut self, root: &Path) -> Result<(), UserError> {
        self.replaced.clear();
        files::write_record(&below(root, RECORD), &self)
    }
}

/// Puts our new text beside an edited file, and fails unless an earlier run has done that. A change
/// that reaches only some processes would fail requests.
fn ask_to_merge(file: &Path, text: &str, readers: Readers) -> Result<(), UserError> {
    let new = file.with_added_extension("new");
    if files::read(&new)?.is_some_and(|found| found == text.as_bytes()) {
        return Ok(());
    }
    files::write(&new, text, readers)?;
    Err(UserError::new(format!("{} has your edits, and the bundle changes it", file.display()))
        .try_this(format!("merge {} into it, keep both files, and run this again", new.display())))
}

const RECORD: &str = "/etc/mandoline/installed.json";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const FILE: &str = "/etc/mandoline/proxy.yaml";

    fn bundle(text: &str) -> Bundle {
        let layout = json!({
            "assigners": [], "removed": [], "port": 80, "job": "a", "directory": "/a", "servers": 1
        });
        let texts = [(FILE.to_owned(), text.to_owned())].into();
        Bundle::new("ours", [10, 0, 0, 1].into(), serde_json::from_value(layout).unwrap(), texts)
    }

    fn place(root: &Path, text: &str) -> Installation {
        let before = Installation::read(root).unwrap();
        Installation::place(root, &bundle(text), before, |_| Ok(Readers::Nobody)).unwrap()
    }

    fn text(root: &Path, ending: &str) -> String {
        fs::read_to_string(below(root, &format!("{FILE}{ending}"))).unwrap()
    }

    #[test]
    fn no_text_of_the_operator_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        files::write(&below(root, FILE), "earlier", Readers::Nobody).unwrap();
        place(root, "one");
        fs::write(below(root, FILE), "edited").unwrap();
        let before = Some(place(root, "one"));
        let conflict = Installation::place(root, &bundle("two"), before, |_| Ok(Readers::Nobody));
        assert!(conflict.err().unwrap().line().contains("has your edits"));
        assert!(place(root, "two").has_replaced(FILE));
        let texts = [".before-install", "", ".new"].map(|ending| text(root, ending));
        assert_eq!(texts, ["earlier", "edited", "two"]);
    }

    #[test]
    fn the_next_run_finishes_an_interrupted_one() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let before = Some(place(root, "one"));
        let fails = |_: &str| Err(UserError::new("interrupted"));
        assert!(Installation::place(root, &bundle("two"), before, fails).is_err());
        assert_eq!(text(root, ""), "one");
        place(root, "two");
        assert_eq!(text(root, ""), "two");
        let without_restart = place(root, "two");
        assert!(without_restart.has_replaced(FILE));
        without_restart.finish(root).unwrap();
        assert!(!place(root, "two").has_replaced(FILE));
    }

    #[test]
    fn a_bundle_of_another_cluster_or_host_or_an_older_one_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let installed = place(dir.path(), "one");
        let same = || installed.manifest.clone();
        for (next, expected) in [
            (Manifest { cluster: "theirs".into(), ..same() }, "another cluster"),
            (Manifest { host: [10, 0, 0, 2].into(), ..same() }, "installed as 10.0.0.1"),
            (Manifest { version: 1, ..same() }, "has a newer bundle"),
        ] {
            assert!(installed.check_successor(&next).unwrap_err().line().contains(expected));
        }
        assert_eq!(installed.check_successor(&same()), Ok(()));
    }
}
