//! The audit log: logins, refusals and administrative commands, as log records with the tag [`AUDIT_TAG`].
//!
//! Invariant: a refused client causes a bounded number of records. Duplicates are counted and written once per second,
//! as are all records beyond the allowance of a user or an anonymous address. Every change of users, ACLs and quotas
//! gets its own record. No record holds a secret.

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use core::net::IpAddr;
use kauri_protocol::api::ApiKey;
use slog::{Logger, debug, info, warn};

use crate::{
    metrics::{Family, Kind},
    security::{ANONYMOUS, AUDIT_TAG},
    session::RequestContext,
    time::Monotonic,
};

const WINDOW: Duration = Duration::from_secs(1);
/// The most distinct records per user and outcome in one window.
const DISTINCT_MAX: usize = 100;
/// The most administrative records per user in one window. One request may name many topics.
const COMMANDS_MAX: usize = 1000;
/// The most failure records per anonymous address in one window.
const ANONYMOUS_MAX: usize = 10;
/// The most separate rate limits tracked per window. Any further client addresses share a single limit.
const ALLOWANCES_MAX: usize = 256;
/// Client-supplied text is truncated to this length.
const TEXT_CHARACTERS_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Outcome {
    LoggedIn,
    LoginFailed,
    Refused,
    /// A request that was served only because security is in migration mode.
    WouldRefuse,
    /// An allowed read or write.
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

/// The audit log. It uses interior mutability, because handlers record while they borrow the image.
pub(crate) struct Audit {
    logger: Logger,
    state: RefCell<State>,
}

/// The key of a record limit: user, address (only without a login) and outcome.
type Allowance = (String, Option<IpAddr>, Outcome);

#[derive(Default)]
struct State {
    /// How often each line was repeated in this window, and how many records were omitted.
    window: BTreeMap<Allowance, (BTreeMap<Line, u64>, u64)>,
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

impl Line {
    fn new(context: &RequestContext, operation: &'static str, resource: &str, rule: &str) -> Self {
        // Replace control characters, which would take six bytes each when escaped.
        let cut = |text: &str| {
            text.chars().take(TEXT_CHARACTERS_MAX).map(|it| if it.is_control() { '?' } else { it }).collect()
        };
        let (address, client, api) = (context.client.address, cut(&context.client.id), context.api);
        Self { address, client, api, operation, resource: cut(resource), rule: rule.to_owned() }
    }
}

impl Audit {
    pub(super) fn new(logger: Logger) -> Self {
        Self { logger, state: RefCell::default() }
    }

    /// Records an event for the connection's user. `rule` is the reason for the outcome.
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

    /// Records an event for `user`, who may have logged in with this very request.
    pub(crate) fn record_as(
        &self,
        user: &str,
        context: &RequestContext,
        outcome: Outcome,
        operation: &'static str,
        resource: &str,
        rule: &str,
    ) {
        let mut state = self.state.borrow_mut();
        state.totals[outcome as usize] += 1;
        let mut allowance = (user.to_owned(), (user == ANONYMOUS).then_some(context.client.address), outcome);
        if state.window.len() >= ALLOWANCES_MAX && !state.window.contains_key(&allowance) {
            allowance.1 = None;
        }
        let lines_max = match (outcome, allowance.1) {
            (Outcome::Command, _) => COMMANDS_MAX,
            (Outcome::LoginFailed | Outcome::Refused, Some(_)) => ANONYMOUS_MAX,
            _ => DISTINCT_MAX,
        };
        let (lines, omitted) = state.window.entry(allowance).or_default();
        if lines.len() >= lines_max {
            *omitted += 1;
            return;
        }
        let line = Line::new(context, operation, resource, rule);
        match lines.get_mut(&line) {
            Some(repeated) => *repeated += 1,
            None => {
                self.write(user, outcome, &line, 1);
                lines.insert(line, 0);
            }
        }
    }

    /// Records a change of users, ACLs or quotas. It is never rate limited.
    pub(crate) fn record_change(&self, context: &RequestContext, operation: &'static str, resource: &str, rule: &str) {
        self.state.borrow_mut().totals[Outcome::Command as usize] += 1;
        self.write(context.client.user(), Outcome::Command, &Line::new(context, operation, resource, rule), 1);
    }

    /// Logs the repeat counts when a time window ends. Needs no timer of its own, because it is called on every tick.
    pub(super) fn poll(&mut self, now: Monotonic) {
        let state = self.state.get_mut();
        if now < state.window_ends {
            return;
        }
        state.window_ends = now + WINDOW;
        for ((user, address, outcome), (lines, omitted)) in std::mem::take(&mut state.window) {
            for (line, count) in lines.into_iter().filter(|(_, count)| *count > 0) {
                self.write(&user, outcome, &line, count);
            }
            if omitted > 0 {
                warn!(self.logger, #AUDIT_TAG, "audit records were counted and not written";
                    "outcome" => outcome.name(), "principal" => format!("User:{user}"),
                    "address" => address.map(|address| address.to_string()).unwrap_or_default(), "count" => omitted);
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

    pub(crate) fn measure(&self) -> Family {
        let help = "Logins, refusals and administrative commands, by their outcome in the audit log.";
        let mut family = Family::new(Kind::Counter, "kauri_audit_events_total", help);
        for (outcome, total) in Outcome::ALL.into_iter().zip(self.state.borrow().totals) {
            family.add([("outcome", outcome.name().into())], total as f64);
        }
        family
    }
}
