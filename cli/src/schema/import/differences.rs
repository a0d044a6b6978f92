//! Where producers may get another id here than from the source, although an import keeps every id.
//!
//! Invariant: each warning rests on a difference between the two registries, or on two equal schemas of a key.

use std::collections::{BTreeMap, BTreeSet};

use kauri_schema::{Canonical, REFERENCES_MAX, Reference};
use serde_json::{Value, json};

use super::contents::{Contents, Copied, Name};

/// `here` is what this registry had before the import.
pub(super) fn warnings(source: &Contents, here: &Contents) -> Vec<String> {
    [of_versions(source, here), of_configs(source, here), of_equal_keys(source)].concat()
}

fn of_versions(source: &Contents, here: &Contents) -> Vec<String> {
    let theirs = source.by_name();
    let subjects = source.subjects();
    let mut warnings = Vec::new();
    for (name, own) in here.by_name() {
        let difference = match theirs.get(&name) {
            None if !own.is_deleted && subjects.contains(&*name.subject) => "stays, although the source lacks it",
            // That is a refusal.
            Some(other) if other.version.id != own.version.id => continue,
            Some(other) if own.is_deleted && !other.is_deleted => {
                "stays soft-deleted, although it is live in the source"
            }
            Some(other) if other.body["guid"].is_string() && other.body["guid"] != own.body["guid"] => {
                "keeps another GUID than the source has, so records with that GUID in a header cannot be read"
            }
            Some(_) | None => continue,
        };
        warnings.push(format!("{} {difference}", own.label()));
    }
    warnings
}

fn of_configs(source: &Contents, here: &Contents) -> Vec<String> {
    let level = |config: &Value| config["compatibilityLevel"].clone();
    let mut warnings = Vec::new();
    for (path, own) in here.configs() {
        let Some(own) = own.as_ref().map(level).filter(|own| path != "/config" || *own != json!("BACKWARD")) else {
            continue;
        };
        match source.configs().get(path) {
            Some(Some(other)) if level(other) != own => {
                warnings.push(format!("the level in {path} changes from {own} to {}", level(other)));
            }
            Some(None) => warnings.push(format!("the level {own} in {path} stays, although the source has none")),
            Some(Some(_)) | None => {}
        }
    }
    warnings
}

/// The source told these apart by a spelling that it may not have kept.
fn of_equal_keys(source: &Contents) -> Vec<String> {
    let all = source.by_name();
    let mut ids = BTreeMap::<(&str, String), BTreeSet<i32>>::new();
    for Copied { version, .. } in all.values().filter(|it| !it.is_deleted && it.version.subject.ends_with("-key")) {
        let mut used = Vec::new();
        add_used(&all, &version.schema.references, &mut BTreeSet::new(), &mut used);
        if let Ok(canonical) = Canonical::new(&version.schema, &used) {
            ids.entry((&version.subject, canonical.exact)).or_default().insert(version.id);
        }
    }
    let equal = ids.into_iter().filter(|(_, ids)| ids.len() > 1);
    let warn = |((subject, _), ids)| {
        format!(
            "{subject} has one schema under the ids {ids:?}. A producer that spells it like none of them may get another \
             of these ids than before, and its keys another partition; `use.schema.id` prevents that"
        )
    };
    equal.map(warn).collect()
}

fn add_used<'a>(
    all: &BTreeMap<Name, &'a Copied>,
    references: &'a [Reference],
    seen: &mut BTreeSet<&'a Reference>,
    used: &mut Vec<(&'a Reference, &'a str)>,
) {
    for reference in references {
        if let Some(found) = all.get(&Name::from(reference))
            && seen.len() < REFERENCES_MAX
            && seen.insert(reference)
        {
            add_used(all, &found.version.schema.references, seen, used);
            used.push((reference, &found.version.schema.text));
        }
    }
}
