//! The audit log: logins, refusals and administrative commands, as log records with the tag [`AUDIT_TAG`].
//!
//! Invariant: whoever is refused causes a bounded number of records. Equal ones are counted and written once per second, and so
//! are all beyond [`DISTINCT_MAX`] of one user. Every administrative command gets its own. No record holds a secret.

use core::net::IpAddr;
use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use kauri_protocol::api::ApiKey;
use slog::{Logger, debug, info, warn};

use crate::{
    metrics::{Family, Kind},
    security::AUDIT_TAG,
    session::RequestContext,
    time::Monotonic,
};

const WINDOW: Duration = Duration::from_secs(1);
/// Records of one user and outcome in one window.
const DISTINCT_MAX: usize = 100;
/// Of a text that a client chose.
const TEXT_CHARACTERS_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    LoggedIn,
    LoginFailed,
    Refused,
    /// Served, because security is only rehearsed.
    WouldRefuse,
    /// A read or a write.
    Allowed,
    /// An administrative command.
    Command,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    address: IpAddr,
    client: String,
    api: ApiKey,
    operation: &'static str,
    resource: String,
    rule: String,
}

/// Handlers record while they read the broker's image, so it takes shared references.
pub(crate) struct Audit {
    logger: Logger,
    state: RefCell<State>,
}

#[derive(Default)]
struct State {
    /// By user and outcome: how often each line was repeated in this window, and how many had no room.
    window: BTreeMap<(String, Outcome), (BTreeMap<Line, u64>, u64)>,
    window_ends: Monotonic,
    totals: [u64; Outcome::ALL.len()],
}

impl Outcome {
    const ALL: [Self; 6] =
        [Self::LoggedIn, Self::LoginFailed, Self::Refused, Self::WouldRefuse, Self::Allowed, Self::Command];

    const fn name(self) -> &'static str {
        match self {
            Self::LoggedIn => "logged_in",
            Self::LoginFailed => "login_failed",
            Self::Refused => "refused",
            Self::WouldRefuse => "would_refuse",
            Self::Allowed => "allowed",
            Self::Command => "command",
        }
    }
}

impl Audit {
    pub(super) fn new(logger: Logger) -> Self {
        Self { logger, state: RefCell::default() }
    }

    /// `rule`: what decided.
    pub(crate) fn record(
        &self,
        context: &RequestContext,
        outcome: Outcome,
        operation: &'static str,
        resource: &str,
        rule: &str,
    ) {
        self.record_as(context.client.user(), context, outcome, operation, resource, rule);
    }

    /// The same for a user that the connection has just become.
    pub(crate) fn record_as(
        &self,
        user: &str,
        context: &RequestContext,
        outcome: Outcome,
        operation: &'static str,
        resource: &str,
        rule: &str,
    ) {
        let cut = |text: &str| text.chars().take(TEXT_CHARACTERS_MAX).collect();
        let line = || {
            let (address, client, api) = (context.client.address, cut(&context.client.id), context.api);
            Line { address, client, api, operation, resource: cut(resource), rule: rule.to_owned() }
        };
        let mut state = self.state.borrow_mut();
        state.totals[outcome as usize] += 1;
        if outcome == Outcome::Command {
            return self.write(user, outcome, &line(), 1);
        }
        let (lines, omitted) = state.window.entry((user.to_owned(), outcome)).or_default();
        if lines.len() >= DISTINCT_MAX {
            *omitted += 1;
            return;
        }
        let line = line();
        match lines.get_mut(&line) {
            Some(repeated) => *repeated += 1,
            None => {
                self.write(user, outcome, &line, 1);
                lines.insert(line, 0);
            }
        }
    }

    /// Writes the counts of a window that is over. A node has a turn at every tick.
    pub(super) fn poll(&mut self, now: Monotonic) {
        let state = self.state.get_mut();
        if now < state.window_ends {
            return;
        }
        state.window_ends = now + WINDOW;
        for ((user, outcome), (lines, omitted)) in std::mem::take(&mut state.window) {
            for (line, count) in lines.into_iter().filter(|(_, count)| *count > 0) {
                self.write(&user, outcome, &line, count);
            }
            if omitted > 0 {
                warn!(self.logger, #AUDIT_TAG, "audit records were counted and not written";
                    "outcome" => outcome.name(), "principal" => format!("User:{user}"), "count" => omitted);
            }
        }
    }

    fn write(&self, user: &str, outcome: Outcome, line: &Line, count: u64) {
        let Line { address, client, api, operation, resource, rule } = line;
        let (principal, address) = (format!("User:{user}"), address.to_string());
        macro_rules! write_at {
            ($level:ident, $message:literal) => {
                $level!(self.logger, #AUDIT_TAG, $message; "outcome" => outcome.name(), "principal" => principal,
                    "address" => address, "client_id" => client, "api" => api.api().name, "operation" => operation,
                    "resource" => resource, "rule" => rule, "count" => count)
            };
        }
        match outcome {
            Outcome::LoggedIn => write_at!(debug, "a client logged in"),
            Outcome::Allowed => write_at!(debug, "a request is allowed"),
            Outcome::Command => write_at!(info, "an administrative command is allowed"),
            Outcome::LoginFailed => write_at!(warn, "a login failed"),
            Outcome::Refused => write_at!(warn, "a request is refused"),
            Outcome::WouldRefuse => write_at!(warn, "a request would be refused if security were on"),
        }
    }

    pub(in crate::broker) fn measure(&self) -> Family {
        let help = "Logins, refusals and administrative commands, by their outcome in the audit log.";
        let mut family = Family::new(Kind::Counter, "kauri_audit_events_total", help);
        for (outcome, total) in Outcome::ALL.into_iter().zip(self.state.borrow().totals) {
            family.add([("outcome", outcome.name().into())], total as f64);
        }
        family
    }
}
