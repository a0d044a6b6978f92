//! Two processes that make backups into one store, and one that restores them under other names. All of them crash.
//!
//! Invariants: at every moment, each complete catalog has all of its objects. It reaches past every record that was
//! committed before its run began, and has the group's offsets, none of them ahead of the records. A restore gives
//! exactly that, and passes the ledger's checks.

use std::{collections::BTreeSet, future::pending, time::Duration};

use kauri_mirror::{
    Destination, Source, SourceOptions,
    backup::{CreateOptions, Error, Event, Repository, RestoreOptions, Run},
};

use super::{
    Attempt, Program, Role,
    applications::JobId,
    ledger::Offsets,
    link::Link,
    store::{Connection, LATE_MAX},
};
use crate::time::Span;

pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
const BACKUP_RETENTION: Duration = Duration::from_secs(20);

/// What a run must hold.
#[derive(Clone)]
pub(super) struct ExpectedBackup {
    /// The process that began it.
    owner: Role,
    ends: Offsets,
    /// The group's acknowledged offsets. A late commit may lower them.
    offsets: Offsets,
    /// How many commits the ledger knew.
    pub(super) commits: usize,
    pub(super) accepted: BTreeSet<JobId>,
}

impl Program {
    /// Makes backups during the chaos. The first process makes a last one afterwards.
    pub(super) async fn back_up(&self, link: &Link) -> Attempt {
        let store = Connection { program: self, admin: &link.admin, snapshot: None };
        let repository = Repository::new(&store, &link.admin, TIMEOUT);
        let source = Source::new(&link.client, SourceOptions::default());
        loop {
            // Afterwards no write of this process's earlier runs can take effect, so it may unlock them.
            self.sleep_during_chaos(LATE_MAX + self.random_span(Span::seconds(5))).await;
            if self.is_healing() {
                break;
            }
            for run in repository.announced().await? {
                if self.expectation(run).owner == self.role {
                    repository.unlock(run).await?;
                }
            }
            let uptime = Span::seconds(if self.common.has_applications { 40 } else { 10 });
            self.or_crash(uptime, self.create(repository, &source)).await?;
        }
        if self.role == Role::Backup(0) {
            self.await_others(|role| matches!(role, Role::Writer(_) | Role::Operator)).await;
            self.create(repository, &source).await?;
        }
        Ok(())
    }

    async fn create(&self, repository: Repository<'_>, source: &Source) -> Attempt {
        let options = CreateOptions {
            topics: self.pattern(""),
            skips_security: true,
            skips_cut: self.common.line.skips_cut,
            is_full: self.one_in(10),
            keep: (!self.common.has_applications).then_some(BACKUP_RETENTION),
            object_bytes: if self.one_in(2) { 4_000 } else { 40_000 },
            page_objects: 3,
            checkpoint_interval: Duration::from_millis(300),
            ..CreateOptions::default()
        };
        // The ids of cuts derive from it, so it differs between clients.
        let id = u64::from(crc32c::crc32c(self.common.name.as_bytes())) << 32 | self.state().runs.len() as u64;
        let offsets = self.state().committed.clone();
        let (commits, accepted) = (self.ledger().commits(), self.state().accepted.clone());
        let expectation = ExpectedBackup { owner: self.role, ends: self.committed_ends(), offsets, commits, accepted };
        self.state().runs.push(expectation);
        let interrupt = async {
            if self.one_in(10) { self.runtime.sleep(self.random_span(Span::seconds(1))).await } else { pending().await }
        };
        repository.create(source, id, &options, Box::pin(interrupt), &|event| self.report_event(event)).await?;
        Ok(())
    }

    /// Checks all backups in a frozen store.
    pub(super) async fn check_backups(&self, store: &Connection<'_>) {
        let check_backups = async {
            let repository = Repository::new(store, store.admin, TIMEOUT);
            let backups = repository.backups().await?;
            if let Some(damage) = repository.verify(backups.clone(), &|_| {}).await?.damage.first() {
                return Err(format!("a backup is incomplete: {damage:?}").into());
            }
            for backup in backups {
                let (ends, offsets) = self.contents(repository, backup).await?;
                let expectation = self.expectation(backup);
                let is_past_end = |(log, offset): (_, &i64)| {
                    *offset > self.ledger().trimmed(log).max(ends.get(log).copied().unwrap_or(0))
                };
                if expectation.ends.iter().any(is_past_end) {
                    return Err(format!("backup {backup} ends at {ends:?}, and began at {:?}", expectation.ends).into());
                }
                let lacks_offset =
                    self.common.keeps_offsets && expectation.offsets.keys().any(|it| !offsets.contains_key(it));
                if lacks_offset || offsets.iter().any(is_past_end) {
                    return Err(format!("backup {backup} ends at {ends:?}, and has its group at {offsets:?}").into());
                }
            }
            Attempt::Ok(())
        };
        check_backups.await.unwrap_or_else(|error| self.refuse(error.to_string()));
    }

    /// The ends and the group's offsets in a catalog.
    async fn contents(&self, repository: Repository<'_>, backup: Run) -> Attempt<(Offsets, Offsets)> {
        let mut catalog = repository.backup(backup).await?;
        let offsets = catalog.groups.remove(self.common.group.as_str()).unwrap_or_default();
        let ends = catalog.topics.iter().flat_map(|copy| {
            copy.partitions.iter().zip(0..).map(|(it, index)| ((copy.topic.name.clone(), index), it.position.end))
        });
        Ok((ends.collect(), offsets.into_iter().map(|(log, it)| (log, it.offset)).collect()))
    }

    /// Restores some backups during the chaos, and the newest one afterwards.
    pub(super) async fn test_restores(&self, link: &mut Link) -> Attempt {
        let admin = link.admin.clone();
        let store = Connection { program: self, admin: &admin, snapshot: None };
        let repository = Repository::new(&store, &admin, TIMEOUT);
        loop {
            if self.state().restoring.is_none() {
                self.sleep_during_chaos(self.random_span(Span::seconds(20))).await;
            }
            let is_last = self.is_healing();
            if is_last {
                self.await_others(|role| matches!(role, Role::Backup(_))).await;
            }
            let mut backups = repository.backups().await?;
            backups.drain(..if is_last { backups.len().saturating_sub(1) } else { 0 });
            let begun = self.state().restoring.filter(|begun| backups.contains(begun));
            let any = || backups.get(self.below(backups.len().max(1) as u64) as usize).copied();
            let backup = begun.or_else(any).ok_or("there is no backup")?;
            self.state().restoring = Some(backup);
            let prefix = format!("mirror-restore-{}-{}-", self.state().restores, backup.id as u32);
            self.or_crash(Span::seconds(3), self.test_restore(link, repository, backup, &prefix)).await?;
            if is_last {
                return Ok(());
            }
            self.state().restoring = None;
            self.state().restores += 1;
            for topic in &self.common.topics {
                admin.delete_topic(&format!("{prefix}{topic}")).await?;
            }
        }
    }

    /// Returns the ends and the group's offsets in the backup.
    pub(super) async fn restore(
        &self,
        link: &Link,
        repository: Repository<'_>,
        backup: Run,
        prefix: &str,
    ) -> Attempt<(Offsets, Offsets)> {
        let (at_ms, destination) = (Some(backup.started_ms), Destination::new(&link.client));
        let options = RestoreOptions { at_ms, prefix: prefix.to_owned(), skips_security: true, ..Default::default() };
        // It is another one if this one has just expired.
        let mut plan = repository.plan(&destination, &options).await?;
        self.state().restoring = Some(plan.backup);
        // Within one cluster, each restore would double the configurations of groups.
        plan.group_configs.retain(|group, _| group.starts_with(&format!("{prefix}{}", self.common.name)));
        let contents = self.contents(repository, plan.backup).await?;
        match repository.restore(&destination, &plan, &|event| self.report_event(event)).await {
            Err(error @ Error::NotRestored(_)) if error.to_string().contains("has stopped") => {
                self.fail(error.to_string())
            }
            result => Ok(result.map(|_| contents)?),
        }
    }

    async fn test_restore(&self, link: &mut Link, repository: Repository<'_>, backup: Run, prefix: &str) -> Attempt {
        let (ends, offsets) = self.restore(link, repository, backup, prefix).await?;
        let restored = link.group_offsets(prefix, &self.common.group).await?;
        for (log, &end) in &ends {
            self.check_log(link, "", log, 0, false).await?;
            let reached = self.check_log(link, prefix, log, end, true).await?;
            let offset = offsets.get(log).map(|offset| end.min(*offset));
            if reached > end || self.common.keeps_offsets && restored.get(log) != offset.as_ref() {
                let expected = format!("{ends:?} with its group at {offsets:?}");
                return self.fail(format!("{prefix}{log:?} ends at {reached} with {restored:?}, not at {expected}"));
            }
        }
        Ok(())
    }

    pub(super) fn expectation(&self, run: Run) -> ExpectedBackup {
        self.state().runs[run.id as u32 as usize].clone()
    }

    fn report_event(&self, event: Event<'_>) {
        if let Event::Warning(warning) = event {
            self.note(warning);
        }
    }
}
