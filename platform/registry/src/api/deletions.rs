//! Deletes a subject or one of its versions: softly at first, and permanently with a second request.
//!
//! Invariant: a schema stays while another that can still be read refers to it.

use serde_json::{Value as Json, json};

use super::{Outcome, Request, find, is_latest, no_subject, settings::check_writable};
use crate::{
    refusal::{Code, Result},
    state::{Change, State},
};

impl Request {
    pub(super) fn delete(&self, state: &State, subject: &str, number: Option<&str>) -> Result<Outcome> {
        let permanent = self.flag("permanent");
        let mut named = Vec::from_iter(state.versions(subject));
        if number.is_some_and(is_latest) && !permanent {
            named.retain(|it| !it.is_deleted);
        }
        if named.is_empty() {
            return Err(no_subject(subject));
        }
        let version = number.map(|number| find(&named, subject, number)).transpose()?.map(|it| it.number);
        named.retain(|it| version.is_none_or(|number| number == it.number));
        check_writable(state, subject)?;

        let what = version.map_or(subject.to_owned(), |number| format!("version {number} of {subject}"));
        let is_soft_deleted = named.iter().all(|it| it.is_deleted);
        if permanent && !is_soft_deleted {
            let code = if version.is_some() { Code::VersionNotSoftDeleted } else { Code::SubjectNotSoftDeleted };
            return Err(code.because(format!("{what} must be soft-deleted first")));
        }
        if !permanent && is_soft_deleted {
            let code = if version.is_some() { Code::VersionSoftDeleted } else { Code::SubjectSoftDeleted };
            return Err(code.because(format!("{what} is soft-deleted; set permanent=true to remove it")));
        }
        for (user, using) in state.users(subject, version) {
            let goes_too = version.is_none() && user == subject;
            // Records of a soft-deleted schema stay readable, so it keeps what it refers to.
            if !goes_too && (permanent || !using.is_deleted) {
                let reason = format!("version {} of {user} refers to {what}; delete that first", using.number);
                return Err(Code::Referenced.because(reason));
            }
        }
        let numbers = Vec::from_iter(named.iter().filter(|it| it.is_deleted == permanent).map(|it| it.number));
        let change = Change::Delete { subject: subject.into(), version, permanent };
        Ok(Outcome::new(&version.map_or(json!(numbers), Json::from), Some(change)))
    }
}
