//! Notices sessions that turn the binary log off with `sql_log_bin`. Only the server's statistics have traces of them.
//!
//! Invariant: with `unlogged.sessions=warn`, a check finds nothing only if no such session has run since the last one.

use std::ops::RangeInclusive;

use mysql_async::{Conn, Row, prelude::FromRow};
use serde::{Deserialize, Serialize};

use super::query;
use crate::{Error, Result, Settings};

/// Summarises the statements that clients send as text. Once it is full, a row without a digest counts new ones.
const DIGESTS: &str = "performance_schema.events_statements_summary_by_digest";
/// Counts the same statements by their kind.
const COUNTS: &str = "performance_schema.events_statements_summary_global_by_event_name";
/// The statements that are running, which [`COUNTS`] does not include yet.
const RUNNING: &str = "performance_schema.events_statements_current";
const SESSIONS: &str = "performance_schema.variables_by_thread";
/// The most attempts of [`hidden_sets`] to read its counters without a concurrent `SET`.
const READINGS_MAX: usize = 100;

/// What the statistics showed at the last check. It is stored with the position, to cover the time without a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Statistics {
    /// The time of their first statement. It differs after a restart, a failover or a reset.
    began_at: Option<String>,
    /// When a statement that is known by its text has last set `sql_log_bin`.
    unlogged_at: Option<String>,
    /// At least this many `SET` statements have run in stored programs or as prepared statements.
    hidden_sets: Option<i64>,
}

pub(super) struct Unlogged {
    is_ignored: bool,
    /// Whether to report what cannot be ruled out, beside what was seen.
    is_strict: bool,
    /// True until a query finds no open session with the binary log off. Later sessions appear in the statistics.
    may_be_open: bool,
}

/// The result of a check.
#[derive(Default)]
pub(super) struct Check {
    pub(super) statistics: Statistics,
    /// Completes "the table x", if the log may lack changes.
    pub(super) notice: Option<&'static str>,
    /// Set if the statistics are unreadable or incomplete. Names the grants and the setting that help.
    pub(super) warning: Option<String>,
}

impl Unlogged {
    pub(super) fn new(settings: &Settings) -> Self {
        let mode = settings.text("unlogged.sessions");
        Self { is_ignored: mode == "ignore", is_strict: mode == "warn", may_be_open: true }
    }

    /// Compares the server's statistics with those of the `last` check.
    pub(super) async fn check(&mut self, connection: &mut Conn, last: &Statistics) -> Result<Check> {
        if self.is_ignored {
            return Ok(Check::default());
        }
        let sql = format!(
            "SELECT CAST(min(first_seen) AS char), CAST(max(IF(digest_text RLIKE '^(EXECUTE )?SET '
                    AND instr(lower(digest_text), 'sql_log_bin') AND count_star > sum_errors, last_seen, NULL)) AS char),
                    count(*) > 0 AND count(*) = count(digest) FROM {DIGESTS}"
        );
        let digests = granted(connection, &sql).await?.and_then(|mut rows| rows.pop());
        let (began_at, unlogged_at, has_all_texts): (Option<String>, Option<String>, bool) =
            digests.unwrap_or_else(|| (last.began_at.clone(), last.unlogged_at.clone(), false));
        let is_continued = last.began_at.is_some() && began_at == last.began_at;
        let known = last.hidden_sets.filter(|_| is_continued);
        let hidden = if self.is_strict { hidden_sets(connection, known).await? } else { None };
        let (least, most) = hidden.map(RangeInclusive::into_inner).unzip();
        self.may_be_open |= !is_continued;
        let is_open = self.has_open_session(connection).await?;

        let notice = if is_open == Some(true) || unlogged_at.is_some() && unlogged_at != last.unlogged_at {
            Some("may have been changed by a session that has set sql_log_bin")
        } else if self.is_strict && !is_continued && last.began_at.is_some() {
            Some(
                "may have been changed without the log, because a restart, a failover or a reset has emptied the \
                 server's statistics (if nobody sets sql_log_bin or starts the server without its log, set \
                 unlogged.sessions=seen)",
            )
        } else if known.is_some() && least > known {
            Some(
                "may have been changed without the log, because a stored program or a prepared statement may have \
                 run a SET whose text is not known (if none of them sets sql_log_bin, set unlogged.sessions=seen)",
            )
        } else {
            None
        };
        // A number that is too high would hide a later `SET`, so only the lower bound is stored.
        let hidden_sets = least.max(known.filter(|_| self.is_strict)).min(most.or(known));
        let warning = if !has_all_texts || self.is_strict && least.is_none() || is_open.is_none() {
            Some(format!(
                "a session with sql_log_bin=0 would not be noticed: grant SELECT on {SESSIONS}, {COUNTS}, {RUNNING} \
                 and {DIGESTS}, which must be enabled and not full, or set unlogged.sessions=ignore"
            ))
        } else if most > hidden_sets {
            Some(String::from(
                "a SET of sql_log_bin in a stored program or a prepared statement cannot be ruled out until other \
                 clients pause their SET statements (if none of them sets sql_log_bin, set unlogged.sessions=seen)",
            ))
        } else {
            None
        };
        Ok(Check { statistics: Statistics { began_at, unlogged_at, hidden_sets }, notice, warning })
    }

    /// Whether an open session has the log off. `None` if the user may not see that.
    async fn has_open_session(&mut self, connection: &mut Conn) -> Result<Option<bool>> {
        // The server collects all variables of all sessions for this, so it is not asked without a reason.
        if self.may_be_open {
            let sql =
                format!("SELECT 1 FROM {SESSIONS} WHERE variable_name = 'sql_log_bin' AND variable_value = 'OFF'");
            let Some(sessions) = granted::<Row>(connection, &sql).await? else { return Ok(None) };
            self.may_be_open = !sessions.is_empty();
        }
        Ok(Some(self.may_be_open))
    }
}

/// Bounds the number of `SET` statements that the server has run and [`COUNTS`] lacks. `None` if the user may not read
/// the counters. It reads them again until both bounds are equal, or until they show that the number is still `known`,
/// the result of an earlier check.
///
/// The server's status counts a statement when it starts, and [`COUNTS`] when it ends. So what [`COUNTS`] shows before
/// the status is read gives an upper bound. What it shows afterwards, with the running statements, gives a lower one.
async fn hidden_sets(connection: &mut Conn, known: Option<i64>) -> Result<Option<RangeInclusive<i64>>> {
    let is_set = "event_name = 'statement/sql/set_option'";
    let ended = format!("SELECT count_star FROM {COUNTS} WHERE {is_set}");
    // The result is NULL if the table is disabled, because it then lacks this query too.
    let running = format!("SELECT sum({is_set}) FROM {RUNNING} WHERE end_event_id IS NULL");
    let number = async |connection: &mut Conn, sql: &str| {
        Ok::<_, Error>(granted::<Option<i64>>(connection, sql).await?.and_then(|mut rows| rows.pop()?))
    };
    let Some(mut ended_before) = number(connection, &ended).await? else { return Ok(None) };
    let mut least = i64::MIN;
    let mut highest_lower_bound = i64::MIN;
    let mut most = i64::MAX;
    for _ in 0..READINGS_MAX {
        let status = query::<(String, i64)>(connection, "SHOW GLOBAL STATUS LIKE 'Com_set_option'").await?;
        let [(_, started)] = status[..] else { return Ok(None) };
        let (Some(running), Some(ended)) = (number(connection, &running).await?, number(connection, &ended).await?)
        else {
            return Ok(None);
        };
        most = most.min(started - std::mem::replace(&mut ended_before, ended));
        // A statement leaves one table an instant before it enters the other, so a lower bound needs two readings.
        let lower_bound = started - running - ended;
        least = least.max(lower_bound.min(highest_lower_bound));
        highest_lower_bound = highest_lower_bound.max(lower_bound);
        if Some(most) <= known || least >= most {
            return Ok(Some(most..=most));
        }
    }
    Ok(Some(least..=most))
}

/// The rows of a query, or `None` if the server refuses it.
async fn granted<T: FromRow + Send + 'static>(connection: &mut Conn, sql: &str) -> Result<Option<Vec<T>>> {
    match query(connection, sql).await {
        Err(error) if error.is_retriable() => Err(error),
        rows => Ok(rows.ok()),
    }
}
