//! The canonical form of a JSON Schema: its JSON, and that of each reference that it may use.
//!
//! Addresses are not resolved, because an imported schema may have invalid ones. Only their file names are compared.
//! Invariant: a reference is left out only if no `$ref` can lead to it.

use std::collections::{BTreeMap, BTreeSet};

use super::text::{Fractions, object, parse, print};
use crate::Value;

pub(super) fn form(text: &str, used: &[(&str, &str)]) -> Result<String, String> {
    let own = File::new("", text)?;
    let mut unused = used.iter().map(|(name, text)| File::new(name, text)).collect::<Result<Vec<_>, _>>()?;
    let known = BTreeSet::from_iter(unused.iter().chain([&own]).flat_map(|file| file.names.iter().cloned()));
    let mut reached = BTreeMap::new();
    let mut open = vec![own.targets];
    while let Some(targets) = open.pop() {
        // An address such as `..` may lead to any of them.
        let is_unclear = !targets.is_subset(&known);
        for file in unused.extract_if(.., |file| is_unclear || !file.names.is_disjoint(&targets)) {
            reached.insert(file.reference, file.form);
            open.push(file.targets);
        }
    }
    Ok(own.form + &object(reached))
}

struct File<'a> {
    reference: &'a str,
    form: String,
    /// The file names by which it or a part of it can be addressed.
    names: BTreeSet<String>,
    /// The file names in its `$ref`s.
    targets: BTreeSet<String>,
}

impl<'a> File<'a> {
    fn new(reference: &'a str, text: &str) -> Result<Self, String> {
        let json = parse(text)?;
        let form = print(&json, Fractions::Exact);
        let mut file = Self { reference, form, names: [file_name(reference)].into(), targets: BTreeSet::new() };
        file.add_addresses(&json);
        Ok(file)
    }

    fn add_addresses(&mut self, json: &Value) {
        if let Value::Array(items) = json {
            items.iter().for_each(|item| self.add_addresses(item));
        }
        let Value::Struct(members) = json else { return };
        for (key, member) in members {
            match (&**key, member.as_str().filter(|address| !address.starts_with('#'))) {
                ("$id" | "id", Some(address)) => _ = self.names.insert(file_name(address)),
                ("$schema", Some(address)) if address.contains("//json-schema.org/") => {}
                ("$ref" | "$dynamicRef" | "$recursiveRef" | "$schema", Some(address)) => {
                    self.targets.insert(file_name(address));
                }
                _ => self.add_addresses(member),
            }
        }
    }
}

fn file_name(address: &str) -> String {
    let path = address.split('#').next().unwrap_or_default();
    let name = path.rsplit('/').next().unwrap_or_default();
    percent_encoding::percent_decode_str(name).decode_utf8_lossy().to_lowercase()
}
