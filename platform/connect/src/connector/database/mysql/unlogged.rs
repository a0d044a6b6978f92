//! Notices sessions that turn the binary log off with `sql_log_bin`, by their traces in the server's statistics.
//!
//! It reports only what it has seen. The statistics miss stored programs and prepared statements, and a restart empties
//! them. The comparisons of sinks find what such sessions have changed.

use mysql_async::{Conn, Row, prelude::FromRow};
use serde::{Deserialize, Serialize};

use super::query;
use crate::{Result, Settings};

/// Summarises the statements that clients send as text. Once it is full, a row without a digest counts new ones.
const DIGESTS: &str = "performance_schema.events_statements_summary_by_digest";
const SESSIONS: &str = "performance_schema.variables_by_thread";

/// What the statistics showed at the last check. It is stored with the position, to cover the time without a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Statistics {
    /// When a statement has last set `sql_log_bin`.
    unlogged_at: Option<String>,
}

pub(super) struct Unlogged {
    is_ignored: bool,
    /// Whether the last check has found an open session with the log off. `None` before the first.
    was_open: Option<bool>,
}

/// The result of a check.
#[derive(Default)]
pub(super) struct Check {
    pub(super) statistics: Statistics,
    /// A session has turned the log off, or such a session has ended.
    pub(super) is_suspicious: bool,
    /// Says what the source cannot see now.
    pub(super) note: Option<String>,
}

impl Unlogged {
    pub(super) fn new(settings: &Settings) -> Self {
        Self { is_ignored: settings.text("unlogged.sessions") == "ignore", was_open: None }
    }

    /// Compares the server's statistics with those of the `last` check.
    pub(super) async fn check(&mut self, connection: &mut Conn, last: &Statistics) -> Result<Check> {
        if self.is_ignored {
            return Ok(Check::default());
        }
        let sql = format!(
            "SELECT CAST(max(IF(digest_text RLIKE '^(EXECUTE )?SET ' AND instr(lower(digest_text), 'sql_log_bin') AND count_star > sum_errors, last_seen, NULL)) AS char),
                    count(*) > 0 AND count(*) = count(digest) FROM {DIGESTS}"
        );
        let digests = granted(connection, &sql).await?.and_then(|mut rows| rows.pop());
        let (unlogged_at, has_all_texts): (Option<String>, bool) =
            digests.unwrap_or_else(|| (last.unlogged_at.clone(), false));
        let is_new = unlogged_at.is_some() && unlogged_at != last.unlogged_at;
        let mut is_open = Some(false);
        // The server collects all variables of all sessions for this, so it is not asked without a reason.
        if is_new || self.was_open != Some(false) {
            let sql =
                format!("SELECT 1 FROM {SESSIONS} WHERE variable_name = 'sql_log_bin' AND variable_value = 'OFF'");
            is_open = granted::<Row>(connection, &sql).await?.map(|sessions| !sessions.is_empty());
        }
        let has_ended = self.was_open == Some(true) && is_open != Some(true);
        self.was_open = is_open;
        let note = match is_open {
            Some(true) => {
                Some("a session that has set sql_log_bin=0 is open, and the log lacks its changes".to_owned())
            }
            Some(false) if has_all_texts => None,
            _ => Some(format!(
                "a session with sql_log_bin=0 would not be noticed: grant SELECT on {SESSIONS} and {DIGESTS}, which must \
                 be enabled and not full, or set unlogged.sessions=ignore"
            )),
        };
        Ok(Check { statistics: Statistics { unlogged_at }, is_suspicious: is_new || has_ended, note })
    }
}

/// The rows of a query, or `None` if the server refuses it.
async fn granted<T: FromRow + Send + 'static>(connection: &mut Conn, sql: &str) -> Result<Option<Vec<T>>> {
    match query(connection, sql).await {
        Err(error) if error.is_retriable() => Err(error),
        rows => Ok(rows.ok()),
    }
}
