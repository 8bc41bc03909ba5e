//! A bundle: a folder with the files of one host at their paths, and a manifest of them.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use mandoline_access::certificate::now;
use mandoline_core::model::user_error::UserError;
use serde::{Deserialize, Serialize};

use crate::files::{self, Readers, cannot, digest};
use crate::layout::Layout;

/// The files of one host.
pub(crate) struct Bundle {
    pub(crate) manifest: Manifest,
    /// The text of each file, by its absolute path on the host.
    pub(crate) texts: BTreeMap<String, String>,
}

/// The content of `bundle.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The CA's fingerprint.
    pub(crate) cluster: String,
    pub(crate) host: IpAddr,
    /// Grows with each change. It is a time, so it also grows after a restore of the folder.
    pub(crate) version: i64,
    pub(crate) layout: Layout,
    pub(crate) digests: BTreeMap<String, String>,
}

impl Bundle {
    pub(crate) fn new(
        cluster: &str,
        host: IpAddr,
        layout: Layout,
        texts: BTreeMap<String, String>,
    ) -> Self {
        let digests = texts.iter().map(|(path, text)| (path.clone(), digest(text))).collect();
        let cluster = cluster.to_owned();
        Self { manifest: Manifest { cluster, host, version: now(), layout, digests }, texts }
    }

    /// Reads a bundle, and checks that it is whole.
    pub(crate) fn read(folder: &Path) -> Result<Self, UserError> {
        let manifest: Manifest = files::read_record(&folder.join(MANIFEST))?.ok_or_else(|| {
            UserError::new(format!("{} is no bundle: it has no {MANIFEST}", folder.display()))
                .try_this("give the folder that `mandoline setup` has named after this host")
        })?;
        let mut texts = BTreeMap::new();
        for (path, expected) in &manifest.digests {
            if !PLACES.iter().any(|place| path.starts_with(place)) || path.contains("/../") {
                return Err(UserError::new(format!("a bundle may not write {path}")));
            }
            let file = below(folder, path);
            let bytes = files::read(&file)?.filter(|bytes| digest(bytes) == *expected);
            let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok()).ok_or_else(|| {
                UserError::new(format!("{} is missing or changed", file.display())).try_this(
                    "copy the whole bundle again. Edit files on the host, after the install",
                )
            })?;
            texts.insert(path.clone(), text);
        }
        Ok(Self { manifest, texts })
    }

    /// Replaces a folder by the bundle. Returns false if the folder has it already.
    pub(crate) fn write(mut self, folder: &Path) -> Result<bool, UserError> {
        if let Ok(Self { manifest: old, .. }) = Self::read(folder) {
            self.manifest.version = self.manifest.version.max(old.version + 1);
            if self.manifest == (Manifest { version: self.manifest.version, ..old }) {
                return Ok(false);
            }
        }
        Self::remove(folder)?;
        for (path, text) in &self.texts {
            files::write(&below(folder, path), text, Readers::Nobody)?;
        }
        files::write_record(&folder.join(MANIFEST), &self.manifest)?;
        Ok(true)
    }

    pub(crate) fn remove(folder: &Path) -> Result<(), UserError> {
        if folder.exists() {
            fs::remove_dir_all(folder).map_err(cannot("remove", folder))?;
        }
        Ok(())
    }
}

/// Returns the place of an absolute path below another root.
pub(crate) fn below(root: &Path, path: &str) -> PathBuf {
    root.join(path.trim_start_matches('/'))
}

const MANIFEST: &str = "bundle.json";
const PLACES: [&str; 2] = ["/etc/mandoline/", "/etc/systemd/system/mandoline-"];
