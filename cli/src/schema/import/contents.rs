//! All versions and settings of a registry: reads them from one, and writes them to another.
//!
//! Invariant: whatever a write leaves out is among its refusals.

use std::collections::{BTreeMap, BTreeSet};

use kauri_schema::{Error, Reference, Registry, Version, path_segment};
use serde_json::Value;

use super::importing;
use crate::{
    progress::ProgressLine,
    schema::{optional, versions},
};

/// What is still written of a body that is refused as a whole.
const SUPPORTED: [&str; 10] = [
    "schema",
    "schemaType",
    "references",
    "metadata",
    "subject",
    "version",
    "id",
    "guid",
    "compatibilityLevel",
    "normalize",
];

/// The search for unlisted ids ends at this many refusals.
const UNLISTED_MAX: usize = 10_000;

pub(super) struct Contents {
    /// Each follows those that it refers to.
    versions: Vec<Copied>,
    /// By their paths in the API. `None` for a subject without one.
    configs: BTreeMap<String, Option<Value>>,
    /// What the registry has, and no write can bring along.
    refusals: Vec<String>,
}

pub(super) struct Copied {
    pub(super) version: Version,
    /// As the source sent it, so that what is not supported is refused, and not dropped.
    pub(super) body: Value,
    pub(super) is_deleted: bool,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Name {
    pub(super) subject: String,
    number: i32,
}

/// A step of the depth-first walk through the references.
enum Step {
    Read(Name),
    Keep(Box<Copied>),
}

struct Writer<'a> {
    registry: &'a Registry,
    taken: BTreeSet<Name>,
    refusals: Vec<String>,
}

impl From<&Reference> for Name {
    fn from(reference: &Reference) -> Self {
        Self { subject: reference.subject.clone(), number: reference.version }
    }
}

impl Copied {
    fn name(&self) -> Name {
        Name { subject: self.version.subject.clone(), number: self.version.version }
    }

    pub(super) fn label(&self) -> String {
        let Version { subject, version, id, .. } = &self.version;
        format!("id {id}, version {version} of {subject}")
    }
}

impl Contents {
    pub(super) async fn read(registry: &Registry, line: &mut ProgressLine) -> Result<Self, Error> {
        let subjects: Vec<String> = registry.request("GET", "/subjects?deleted=true", None).await?;
        let mut all = BTreeSet::new();
        let mut live = BTreeSet::new();
        let mut configs = BTreeMap::from([read_config(registry, "/config".to_owned()).await?]);
        for (done, subject) in subjects.iter().enumerate() {
            line.show(&format!("listed {done} of {} subjects", subjects.len()));
            let name = |number| Name { subject: subject.clone(), number };
            // In this order, a version that is added meanwhile does not pass for a deleted one.
            all.extend(optional(versions(registry, subject, "?deleted=true").await)?.into_iter().flatten().map(name));
            live.extend(optional(versions(registry, subject, "").await)?.into_iter().flatten().map(name));
            configs.extend([read_config(registry, format!("/config/{}", path_segment(subject))).await?]);
        }
        let mut steps = Vec::from_iter(all.iter().rev().cloned().map(Step::Read));
        let mut seen = BTreeSet::new();
        let mut copies = Vec::new();
        let mut refusals = Vec::new();
        while let Some(step) = steps.pop() {
            match step {
                Step::Keep(copied) => copies.push(*copied),
                Step::Read(name) if seen.insert(name.clone()) => {
                    line.show(&format!("read {} of {} versions", copies.len(), all.len()));
                    let is_deleted = all.contains(&name) && !live.contains(&name);
                    let copied = match read_version(registry, &name, is_deleted).await {
                        // Some registries let a schema go that others refer to.
                        Err(error) if error.status() == Some(404) && !all.contains(&name) => continue,
                        Err(Error::Invalid(why)) => {
                            refusals.push(why);
                            continue;
                        }
                        copied => copied?,
                    };
                    let references = copied.version.schema.references.clone();
                    steps.push(Step::Keep(copied.into()));
                    steps.extend(references.iter().map(|it| Step::Read(it.into())));
                }
                Step::Read(_) => {}
            }
        }
        Ok(Self { versions: copies, configs, refusals })
    }

    /// Some registries serve the ids of deleted versions, and list them nowhere. Such an id lies beside a listed one.
    pub(super) async fn find_unlisted_ids(
        &mut self,
        registry: &Registry,
        line: &mut ProgressLine,
    ) -> Result<(), Error> {
        let mut seen = BTreeSet::from_iter(self.versions.iter().map(|it| it.version.id));
        let mut served = Vec::from_iter(seen.iter().copied());
        while let Some(known) = served.pop().filter(|_| self.refusals.len() < UNLISTED_MAX) {
            for id in [known - 1, known.saturating_add(1)].into_iter().filter(|id| *id > 0 && seen.insert(*id)) {
                line.show(&format!("looking for the id {id}"));
                match registry.request::<Value>("GET", &format!("/schemas/ids/{id}"), None).await {
                    Ok(_) => {
                        served.push(id);
                        self.refusals.push(format!(
                            "id {id}: the source serves it, but it is in no version that can be imported. If it is new, \
                             run this again; otherwise `kauri schema register --id {id}` adds it"
                        ));
                    }
                    Err(Error::Refused { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }

    pub(super) fn by_name(&self) -> BTreeMap<Name, &Copied> {
        self.versions.iter().map(|copied| (copied.name(), copied)).collect()
    }

    pub(super) fn configs(&self) -> &BTreeMap<String, Option<Value>> {
        &self.configs
    }

    pub(super) fn versions(&self) -> usize {
        self.versions.len()
    }

    pub(super) fn subjects(&self) -> BTreeSet<&str> {
        self.versions.iter().map(|it| it.version.subject.as_str()).collect()
    }

    /// Returns the refusals. One of them stops nothing else. `verb` is for the line of progress.
    pub(super) async fn write(
        &self,
        registry: &Registry,
        line: &mut ProgressLine,
        verb: &str,
    ) -> Result<Vec<String>, Error> {
        let mut writer = Writer { registry, taken: BTreeSet::new(), refusals: self.refusals.clone() };
        let all = self.by_name();
        let work = async {
            let mut deleted = Vec::new();
            for (done, copied) in self.versions.iter().enumerate() {
                line.show(&format!("{verb} {done} of {} versions", self.versions.len()));
                let is_taken = writer.add(copied, &all).await?;
                deleted.extend((is_taken && copied.is_deleted).then_some(copied));
            }
            // A version can be deleted only after those that refer to it.
            for copied in deleted.into_iter().rev() {
                writer.delete(copied).await?;
            }
            for (path, config) in &self.configs {
                let Some(config) = config else { continue };
                if optional(registry.request("GET", path, None).await)?.as_ref() != Some(config) {
                    writer.send("PUT", path, config, &format!("the settings in {path}")).await?;
                }
            }
            Ok(())
        };
        importing(registry, "/mode", work).await?;
        Ok(writer.refusals)
    }

    /// The schemas that `registry` serves, but with which Kauri's own readers cannot read.
    pub(super) async fn unreadable_in(&self, registry: &Registry, line: &mut ProgressLine) -> Vec<String> {
        let reader = registry.clone().reject_unknown_ids();
        let mut found = Vec::new();
        for (done, copied) in self.versions.iter().enumerate() {
            line.show(&format!("parsed {done} of {} versions", self.versions.len()));
            if let Err(error @ (Error::Invalid(_) | Error::Refused { .. })) = reader.by_id(copied.version.id).await {
                found.push(format!("{}: {error}", copied.label()));
            }
        }
        found
    }
}

impl Writer<'_> {
    /// Returns whether the registry has taken it. `all` are the versions of the source.
    async fn add(&mut self, copied: &Copied, all: &BTreeMap<Name, &Copied>) -> Result<bool, Error> {
        for name in copied.version.schema.references.iter().map(Name::from).filter(|name| !self.taken.contains(name)) {
            // Its records would be read with whatever has that version here.
            if all.contains_key(&name)
                || optional(self.registry.version(&name.subject, Some(name.number)).await)?.is_some()
            {
                let Name { subject, number } = name;
                self.refusals
                    .push(format!("{}: it refers to version {number} of {subject}, which is left out", copied.label()));
                return Ok(false);
            }
        }
        let is_taken =
            self.send("POST", &versions_path(&copied.version.subject), &copied.body, &copied.label()).await?;
        self.taken.extend(is_taken.then(|| copied.name()));
        Ok(is_taken)
    }

    /// Returns whether the registry has taken at least the supported members.
    async fn send(&mut self, method: &str, path: &str, body: &Value, what: &str) -> Result<bool, Error> {
        let Some(refusal) = self.refusal(method, path, Some(body)).await? else { return Ok(true) };
        let members = body.as_object().into_iter().flatten().filter(|(name, _)| SUPPORTED.contains(&name.as_str()));
        let reduced = Value::from_iter(members.map(|(name, value)| (name, value.clone())));
        let again = self.refusal(method, path, Some(&reduced)).await?;
        self.refusals.push(match &again {
            None => format!("a part of {what}: {refusal}"),
            Some(again) => format!("{what}: {again}"),
        });
        Ok(again.is_none())
    }

    async fn delete(&mut self, copied: &Copied) -> Result<(), Error> {
        let Version { subject, version, .. } = &copied.version;
        let is_live = optional(versions(self.registry, subject, "").await)?.is_some_and(|live| live.contains(version));
        if is_live
            && let Some(refusal) =
                self.refusal("DELETE", &format!("{}/{version}", versions_path(subject)), None).await?
        {
            self.refusals.push(format!("the deletion of {}: {refusal}", copied.label()));
        }
        Ok(())
    }

    /// Makes a change. A refusal that would meet every change, such as a missing right, is an error.
    async fn refusal(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Option<Error>, Error> {
        match self.registry.request::<Value>(method, path, body).await {
            Err(error @ Error::Refused { .. }) if !error.is_retriable() => Ok(Some(error)),
            result => result.map(|_| None),
        }
    }
}

fn versions_path(subject: &str) -> String {
    format!("/subjects/{}/versions", path_segment(subject))
}

async fn read_config(registry: &Registry, path: String) -> Result<(String, Option<Value>), Error> {
    optional(registry.request("GET", &path, None).await).map(|config| (path, config))
}

async fn read_version(registry: &Registry, Name { subject, number }: &Name, is_deleted: bool) -> Result<Copied, Error> {
    let body: Value =
        registry.request("GET", &format!("{}/{number}?deleted=true", versions_path(subject)), None).await?;
    let invalid = |why: &dyn ToString| {
        Error::Invalid(format!("id {}, version {number} of {subject}: {}", body["id"], why.to_string()))
    };
    let version: Version = serde_json::from_value(body.clone()).map_err(|error| invalid(&error))?;
    if version.id.min(version.version) < 1 {
        return Err(invalid(&"ids and versions begin at 1 here"));
    }
    Ok(Copied { version, body, is_deleted })
}
