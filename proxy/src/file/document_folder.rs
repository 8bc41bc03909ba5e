//! Documents from a folder, to inspect a configuration without assigners. Each file is a document,
//! named by its path in the folder.

use std::fs;
use std::io;
use std::path::Path;

use mandoline::Generation;
use mandoline::documents::{Document, DocumentName, Documents};
use mandoline_config_values::yaml_file;
use mandoline_core::model::user_error::UserError;
use mandoline_core::proxies::documents::DOCUMENTS_MAX;

/// Reads all documents in a folder and below. Ignores hidden files.
pub(crate) fn read(folder: &Path) -> Result<Documents, UserError> {
    let unreadable = |error: io::Error| {
        UserError::new(format!("cannot read the folder {}", folder.display())).because(error)
    };
    let mut documents = Documents::default();
    let mut folders = vec![folder.to_owned()];
    while let Some(next) = folders.pop() {
        for entry in fs::read_dir(&next).map_err(unreadable)? {
            let entry = entry.map_err(unreadable)?;
            let path = entry.path();
            if entry.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            if path.is_dir() {
                folders.push(path);
                continue;
            }
            let name = path.strip_prefix(folder).unwrap_or(&path).to_string_lossy();
            let name: DocumentName = name.parse().map_err(UserError::new)?;
            let text = yaml_file::read_text(&path)?.into();
            let document = Document { version: 1, revision: Generation::ZERO, text };
            documents.by_name.insert(name, document);
            if documents.by_name.len() > DOCUMENTS_MAX {
                return Err(UserError::new(format!(
                    "{} has more than {DOCUMENTS_MAX} files",
                    folder.display()
                ))
                .try_this("give the folder that has only documents"));
            }
        }
    }
    Ok(documents)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_is_a_document() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("routes")).unwrap();
        for (name, text) in [("routes/carts.yaml", "routes: []"), ("key.lua", "--"), (".git", "x")]
        {
            fs::write(folder.path().join(name), text).unwrap();
        }
        let documents = read(folder.path()).unwrap();
        let names: Vec<&str> = documents.by_name.keys().map(DocumentName::as_str).collect();
        assert_eq!(names, ["key.lua", "routes/carts.yaml"]);
        fs::write(folder.path().join("a b"), "").unwrap();
        assert!(read(folder.path()).unwrap_err().to_string().contains("\"a b\" is no name"));
        assert!(read(&folder.path().join("none")).is_err());
    }
}
