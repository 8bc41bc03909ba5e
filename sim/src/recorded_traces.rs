//! Finds the recorded traces for tests.

use std::path::{Path, PathBuf};

/// Finds a trace in the folder `MANDOLINE_TRACES`, by default `../shared/data`. A relative folder
/// counts from the workspace.
///
/// The repository has no traces. So a test that calls this is ignored, and its name begins with
/// `recorded_`, by which CI finds it.
pub(crate) fn trace(name: &str) -> PathBuf {
    let workspace = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let folder = std::env::var("MANDOLINE_TRACES").unwrap_or_else(|_| "../shared/data".to_owned());
    let path = workspace.join(folder).join(name);
    assert!(path.exists(), "{} is missing; set MANDOLINE_TRACES to its folder", path.display());
    path
}
