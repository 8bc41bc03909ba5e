//! Suggests a known name for a misspelled one.

/// Returns the known name with the fewest edits to `written`, if it is close enough to be a likely
/// correction.
pub fn closest<'a>(written: &str, known: &[&'a str]) -> Option<&'a str> {
    let max_edits = 1 + written.len() / 4;
    // Only names of a similar length can be close. So even a text of a megabyte costs nothing.
    let similar = known.iter().filter(|name| name.len().abs_diff(written.len()) <= max_edits);
    // An edit adds, removes or changes a letter, or swaps two neighbours.
    let (edits, name) = similar.map(|name| (strsim::osa_distance(written, name), *name)).min()?;
    (edits <= max_edits).then_some(name)
}

/// Returns the end of a message about an unknown name. It is empty if no known name is close.
pub fn suggestion(meant: Option<&str>) -> String {
    meant.map_or_else(String::new, |meant| format!("; did you mean {meant:?}?"))
}
