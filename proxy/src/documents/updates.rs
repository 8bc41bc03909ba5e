//! Chooses the documents that a proxy uses. A document with a mistake keeps its former version, and
//! all others change.
//!
//! A deleted document stays in use for as long as the configuration needs it.

use std::collections::{BTreeMap, BTreeSet};

use mandoline::documents::{DocumentName, Documents};
use mandoline_core::model::user_error::UserError;

/// The documents for a configuration.
#[derive(Debug)]
pub(crate) struct ChosenDocuments<T> {
    /// The documents to use.
    pub(crate) documents: Documents,
    /// The configuration built from them.
    pub(crate) built: T,
    /// The documents whose newest version cannot be used, and why.
    pub(crate) rejected: BTreeMap<DocumentName, UserError>,
}

/// Builds a configuration from the newest documents, or from as many of them as `build` accepts
/// together with the first of the `bases` that it accepts.
///
/// Fails if it accepts no base either: then the configuration's own file is at fault.
pub(crate) fn choose<T>(
    newest: &Documents,
    bases: &[&Documents],
    mut build: impl FnMut(&Documents) -> Result<T, UserError>,
) -> Result<ChosenDocuments<T>, UserError> {
    let rejected = BTreeMap::new();
    let error = match build(newest) {
        Ok(built) => return Ok(ChosenDocuments { documents: newest.clone(), built, rejected }),
        Err(error) => error,
    };
    let may_be_valid = |base: &&&Documents| base.by_name != newest.by_name;
    let mut bases = bases.iter().filter(may_be_valid);
    let valid = bases.find_map(|base| Some((Documents::clone(base), build(base).ok()?)));
    let (documents, built) = valid.ok_or(error)?;
    let names = newest.by_name.keys().chain(documents.by_name.keys());
    let has_changed =
        |name: &&DocumentName| newest.by_name.get(*name) != documents.by_name.get(*name);
    let changed: BTreeSet<DocumentName> = names.filter(has_changed).cloned().collect();
    let mut remaining: Vec<DocumentName> = changed.into_iter().collect();
    let mut chosen = ChosenDocuments { documents, built, rejected };
    // A document may need another one that comes later, so the rest is tried until nothing more
    // fits.
    loop {
        let before = remaining.len();
        chosen.rejected.clear();
        remaining = update(&mut chosen, newest, remaining, &mut build);
        if remaining.is_empty() || remaining.len() == before {
            // The version stays that of the base, so that the assigners send the others again.
            return Ok(chosen);
        }
    }
}

/// Takes over the newest version of the documents with these `names`, and returns the names of
/// those that do not fit. One mistake among many changes takes few attempts, since each halves the
/// suspects.
fn update<T>(
    chosen: &mut ChosenDocuments<T>,
    newest: &Documents,
    mut names: Vec<DocumentName>,
    build: &mut impl FnMut(&Documents) -> Result<T, UserError>,
) -> Vec<DocumentName> {
    let mut candidate = chosen.documents.clone();
    for name in &names {
        match newest.by_name.get(name) {
            Some(document) => candidate.by_name.insert(name.clone(), document.clone()),
            None => candidate.by_name.remove(name),
        };
    }
    match build(&candidate) {
        Ok(built) => {
            chosen.documents = candidate;
            chosen.built = built;
            vec![]
        }
        Err(error) if names.len() == 1 => {
            chosen.rejected.insert(names[0].clone(), error);
            names
        }
        Err(_) => {
            let second = names.split_off(names.len() / 2);
            let mut remaining = update(chosen, newest, names, build);
            remaining.extend(update(chosen, newest, second, build));
            remaining
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use mandoline::Generation;
    use mandoline::documents::Document;

    use super::*;

    fn documents(version: u64, texts: &[(&str, &str)]) -> Documents {
        let document = |&(name, text): &(&str, &str)| {
            // The text stands for the revision, too.
            let revision = Generation { incarnation: 1, number: text.len() as u64 };
            (name.parse().unwrap(), Document { version, revision, text: text.into() })
        };
        let version = Generation { incarnation: 1, number: version };
        Documents { version, by_name: texts.iter().map(document).collect() }
    }

    /// Accepts no text "broken", and "needs b" only with a document b that has a text.
    fn check(documents: &Documents) -> Result<(), UserError> {
        for (name, document) in &documents.by_name {
            let has_b = documents.by_name.get("b").is_some_and(|b| &*b.text != "empty");
            if &*document.text == "broken" || (&*document.text == "needs b" && !has_b) {
                return Err(UserError::new(name));
            }
        }
        Ok(())
    }

    fn shown(chosen: &ChosenDocuments<()>) -> (Vec<(&str, &str)>, Vec<&str>) {
        let all = chosen.documents.by_name.iter();
        let texts = all.map(|(name, document)| (name.as_str(), &*document.text)).collect();
        (texts, chosen.rejected.keys().map(DocumentName::as_str).collect())
    }

    #[test]
    fn a_mistake_in_one_document_leaves_all_others() {
        let in_force = documents(1, &[("a", "one"), ("b", "empty"), ("c", "fine")]);
        let newest = documents(
            2,
            &[("a", "needs b"), ("b", "two"), ("c", "broken"), ("d", "broken"), ("e", "")],
        );
        let chosen = choose(&newest, &[&in_force], check).unwrap();
        let texts = vec![("a", "needs b"), ("b", "two"), ("c", "fine"), ("e", "")];
        assert_eq!(shown(&chosen), (texts, vec!["c", "d"]));
        assert_eq!(chosen.documents.version, in_force.version);

        let removes_b = documents(3, &[("a", "needs b")]);
        let chosen = choose(&removes_b, &[&chosen.documents], check).unwrap();
        assert_eq!(shown(&chosen), (vec![("a", "needs b"), ("b", "two")], vec!["b"]));
    }

    #[test]
    fn a_mistake_elsewhere_is_an_error() {
        let fails = |_: &Documents| Err::<(), _>(UserError::new("the file"));
        let in_force = documents(1, &[]);
        let newest = documents(2, &[("a", "fine")]);
        assert!(choose(&newest, &[&in_force], fails).is_err());
        assert!(choose(&newest, &[&newest], fails).is_err());
        assert!(choose(&newest, &[&in_force], check).unwrap().rejected.is_empty());
    }

    #[test]
    fn a_base_that_is_not_valid_gives_way_to_the_next() {
        let broken = documents(1, &[("c", "broken")]);
        let newest = documents(2, &[("a", "fine"), ("c", "broken")]);
        let chosen = choose(&newest, &[&newest, &broken, &documents(1, &[])], check).unwrap();
        assert_eq!(shown(&chosen), (vec![("a", "fine")], vec!["c"]));
    }

    #[test]
    fn one_mistake_among_many_is_found_quickly() {
        let names: Vec<String> = (0..512).map(|n| format!("d{n:03}")).collect();
        let texts: Vec<_> = names.iter().map(|name| (&**name, "fine")).collect();
        let mut newest = documents(2, &texts);
        newest.by_name.get_mut("d300").unwrap().text = "broken".into();
        let checks = Cell::new(0);
        let counted = |documents: &Documents| {
            checks.set(checks.get() + 1);
            check(documents)
        };
        let chosen = choose(&newest, &[&documents(1, &[])], counted).unwrap();
        assert_eq!((chosen.documents.by_name.len(), chosen.rejected.len()), (511, 1));
        assert!(checks.get() < 30, "{}", checks.get());

        // A change without a mistake is read and checked once.
        checks.set(0);
        newest.by_name.get_mut("d300").unwrap().text = "fine".into();
        choose(&newest, &[&documents(1, &[])], counted).unwrap();
        assert_eq!(checks.get(), 1);
    }
}
