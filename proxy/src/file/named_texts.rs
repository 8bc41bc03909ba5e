//! The texts that a configuration names, such as scripts and keys: files, documents, or the content
//! of a URL.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mandoline::documents::Documents;
use mandoline_config_values::yaml_file;
use mandoline_core::model::user_error::UserError;

use crate::file::remote_texts::{
    REMOTE_TEXT_MAX_BYTES, RemoteText, RemoteTexts, check, split_checksum,
};

/// The texts that a configuration names: files beside its own file, documents, and the content of
/// URLs.
#[derive(Debug, Default)]
pub(crate) struct NamedTexts {
    /// Relative paths start here.
    pub(crate) folder: PathBuf,
    /// `None`: the configuration has no section `documents`.
    pub(crate) documents: Option<Arc<Documents>>,
    /// The texts that the configuration names by URL.
    pub(crate) remote: Arc<RemoteTexts>,
}

/// Marks a path as the name of a document.
pub(crate) const DOCUMENT_PREFIX: &str = "document:";

impl NamedTexts {
    /// Reads a text.
    pub(crate) fn read(&self, named: &Path) -> Result<String, UserError> {
        self.read_by(named, yaml_file::read_text).map(with_unix_line_ends)
    }

    /// Reads a list, which may be longer than other files.
    pub(crate) fn read_list(&self, named: &Path) -> Result<String, UserError> {
        self.read_by(named, |path| decode(path, &read_long(path)?)).map(with_unix_line_ends)
    }

    /// Reads a text. If it is a file without a checksum, `read_file` reads it.
    fn read_by(
        &self,
        named: &Path,
        read_file: impl FnOnce(&Path) -> Result<String, UserError>,
    ) -> Result<String, UserError> {
        let text = named.to_str().unwrap_or_default();
        if let Some(name) = document_name(text) {
            return self.document(name);
        }
        if let Some(remote) = RemoteText::parse(text) {
            return self.remote.read(&remote);
        }
        if text.contains("://") {
            return Err(UserError::new(format!("{text} has no checksum"))
                .try_this("add its SHA-256 digest: URL#sha256=9f86d0.."));
        }
        let Some((file, sha256)) = split_checksum(text) else {
            return read_file(&self.folder.join(named));
        };
        let path = self.folder.join(file);
        let bytes = read_long(&path)?;
        check(&bytes, sha256).map_err(|failure| failure.at(path.display()))?;
        decode(&path, &bytes)
    }

    fn document(&self, name: &str) -> Result<String, UserError> {
        let Some(documents) = &self.documents else {
            let failure = format!("{DOCUMENT_PREFIX}{name} needs the section documents");
            return Err(UserError::new(failure).try_this("add documents: {cache: FILE}"));
        };
        let document = documents.by_name.get(name).ok_or_else(|| {
            UserError::new(format!("there is no document {name}")).try_this(format!(
                "set it with `mandoline config set {name} FILE`; for a check, give --documents DIR"
            ))
        })?;
        // The admin API stores a text as it comes.
        Ok(document.text.trim_start_matches('\u{feff}').to_owned())
    }

    /// Returns the path of a text on disk. Returns `None` for documents and URLs.
    pub(crate) fn path(&self, named: &Path) -> Option<PathBuf> {
        let text = named.to_str().unwrap_or_default();
        let is_elsewhere = document_name(text).is_some() || text.contains("://");
        let file = split_checksum(text).map_or(named, |(file, _)| Path::new(file));
        (!is_elsewhere).then(|| self.folder.join(file))
    }
}

/// Ends each line with LF. In a list whose lines end in CR alone, the first comment would otherwise
/// hide all that follows.
fn with_unix_line_ends(text: String) -> String {
    if text.contains('\r') { text.replace("\r\n", "\n").replace('\r', "\n") } else { text }
}

fn decode(path: &Path, bytes: &[u8]) -> Result<String, UserError> {
    yaml_file::decode_text(bytes).map_err(|failure| failure.at(path.display()))
}

/// Reads a file of up to `REMOTE_TEXT_MAX_BYTES`.
fn read_long(path: &Path) -> Result<Vec<u8>, UserError> {
    // A device has no length, so the limit is checked after reading.
    let read = yaml_file::read_start(path, REMOTE_TEXT_MAX_BYTES + 1).and_then(|bytes| {
        let is_long = bytes.len() as u64 > REMOTE_TEXT_MAX_BYTES;
        if is_long { Err(io::ErrorKind::FileTooLarge.into()) } else { Ok(bytes) }
    });
    read.map_err(|error| UserError::new(format!("cannot read {}", path.display())).because(error))
}

/// Returns the name in `document:NAME`. Returns `None` for a file.
pub(crate) fn document_name(source: &str) -> Option<&str> {
    source.strip_prefix(DOCUMENT_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file::remote_texts::TextStorage;

    #[test]
    fn a_list_reads_the_same_however_an_editor_saved_it() {
        let folder = tempfile::tempdir().unwrap();
        let remote = RemoteTexts::new(TextStorage::Disabled);
        let texts = NamedTexts { folder: folder.path().to_owned(), documents: None, remote };
        let clean = "# blocked\n192.0.2.0/24\n";
        for line_end in ["\n", "\r\n", "\r"] {
            let marked = format!("\u{feff}{}", clean.replace('\n', line_end));
            let wide = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [marked.into_bytes(), wide] {
                std::fs::write(folder.path().join("list"), bytes).unwrap();
                assert_eq!(texts.read_list(Path::new("list")).unwrap(), clean);
                assert_eq!(texts.read(Path::new("list")).unwrap(), clean);
            }
        }
    }

    #[test]
    fn a_list_without_an_end_is_refused_at_the_limit() {
        let error = read_long(Path::new("/dev/zero")).unwrap_err().to_string();
        assert!(error.contains("cannot read /dev/zero") && error.contains("too large"), "{error}");
    }
}
