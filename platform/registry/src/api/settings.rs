//! `/config` and `/mode`, of a subject or of the whole registry.
//!
//! Invariant: in the mode READONLY, only the mode can change.

use serde_json::{Value as Json, json};

use super::{Outcome, Request};
use crate::{
    refusal::{Code, Refusal, Result},
    state::{Change, GLOBAL, Mode, Settings, State},
};

impl Request {
    pub(super) fn config(&self, state: &State, subject: &str) -> Result<Json> {
        let own = state.settings(subject);
        let mut json = json!({"compatibilityLevel": state.in_force(subject, |it| it.level)});
        if let Some(normalize) = own.normalize {
            json["normalize"] = normalize.into();
        } else if own.level.is_none() && !self.inherits(subject) {
            return Err(Code::NoConfig.because(format!("{subject} has no compatibility level of its own")));
        }
        Ok(json)
    }

    pub(super) fn mode(&self, state: &State, subject: &str) -> Result<Json> {
        if state.settings(subject).mode.is_none() && !self.inherits(subject) {
            return Err(Code::NoMode.because(format!("{subject} has no mode of its own")));
        }
        Ok(json!({"mode": state.in_force(subject, |it| it.mode)}))
    }

    pub(super) fn set_config(&self, state: &State, subject: &str) -> Result<Outcome> {
        check_writable(state, subject)?;
        let mut settings = state.settings(subject);
        let mut json = json!({});
        if let Some(level) = self.body.level()? {
            settings.level = Some(level);
            json["compatibility"] = json!(level);
        }
        if let Some(normalize) = self.body.normalize() {
            settings.normalize = Some(normalize);
            json["normalize"] = normalize.into();
        }
        Ok(configure(&json, subject, settings))
    }

    pub(super) fn set_mode(&self, state: &State, subject: &str) -> Result<Outcome> {
        let old = state.settings(subject);
        let mode = self.body.mode()?;
        let has_schemas =
            state.all_versions().any(|(name, it)| (subject == GLOBAL || name == subject) && !it.is_deleted);
        if mode == Mode::Import && old.mode != Some(mode) && has_schemas && !self.flag("force") {
            return Err(Code::NotPermitted.because("there are schemas already; set force=true to import beside them"));
        }
        Ok(configure(&json!({"mode": mode}), subject, Settings { mode: Some(mode), ..old }))
    }

    pub(super) fn remove_config(&self, state: &State, subject: &str) -> Result<Outcome> {
        check_writable(state, subject)?;
        let removed = self.config(state, subject).map_err(nothing_to_remove)?;
        Ok(configure(&removed, subject, Settings { level: None, normalize: None, ..state.settings(subject) }))
    }

    pub(super) fn remove_mode(&self, state: &State, subject: &str) -> Result<Outcome> {
        let removed = self.mode(state, subject).map_err(nothing_to_remove)?;
        Ok(configure(&removed, subject, Settings { mode: None, ..state.settings(subject) }))
    }

    /// Whether a read may return the global setting or the default.
    fn inherits(&self, subject: &str) -> bool {
        subject == GLOBAL || self.flag("defaultToGlobal")
    }
}

pub(super) fn check_writable(state: &State, subject: &str) -> Result<()> {
    match state.in_force(subject, |it| it.mode) {
        Mode::ReadOnly => Err(Code::NotPermitted.because("the mode is READONLY; change it first, with PUT /mode")),
        Mode::ReadWrite | Mode::Import => Ok(()),
    }
}

fn configure(json: &Json, subject: &str, settings: Settings) -> Outcome {
    Outcome::new(json, Some(Change::Configure { subject: subject.into(), settings }))
}

/// Confluent's registry has another code for this than for a read.
fn nothing_to_remove(refusal: Refusal) -> Refusal {
    Code::NoSubject.because(refusal.message)
}
