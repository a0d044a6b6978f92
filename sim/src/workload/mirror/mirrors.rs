//! Two processes that run the same mirror, one that promotes it, and one that inspects the copy.
//!
//! Beyond the ledger's invariants: no partition stops without a cause, `status` and `verify` raise no false alarm, and
//! no offset of a group passes the copy's end, or goes back once it is committed there. After the chaos the copy
//! catches up with its source or, if it was promoted without force, has all that the source had before.

use std::{pin::pin, time::Duration};

use kauri_mirror::{
    Destination, Error, Mirror, SourceOptions, Stop,
    mirror::{self, Event, Promotion, Step, TopicState},
};

use super::{
    Attempt, MIRROR, Program, Role,
    ledger::{Log, Offsets},
    link::Link,
    writers::CHANGED_CONFIG,
};
use crate::time::{Instant, Span};

const PROMOTION: Promotion = Promotion { quiet: Duration::from_secs(2), timeout: Duration::from_secs(15) };

/// Whether a difference is one that an expired tombstone explains.
fn keeps_key(difference: &impl AsRef<str>) -> bool {
    difference.as_ref().contains("that the source has deleted")
}

impl Program {
    fn mirror(&self, link: &Link) -> Mirror {
        let options = mirror::Options {
            topics: self.pattern(""),
            groups: self.pattern(""),
            // Both sides are one cluster.
            skips_security: true,
            prefix: MIRROR.to_owned(),
            source: SourceOptions { allows_stale: self.state().allows_stale, ..SourceOptions::default() },
            ..mirror::Options::default()
        };
        Mirror::new(&link.client, &link.client, options)
    }

    /// Fails unless the stop has a cause. After a stale partition, all mirrors are started again to allow that.
    fn check_stop(&self, stop: Option<&Stop>) {
        match stop {
            None => {}
            Some(Stop::Promoted) if self.common.line.cut_over.is_some() => {}
            Some(Stop::Stale { .. }) if self.common.may_be_stale => self.state().allows_stale = true,
            Some(stop) => self.refuse(format!("a partition stops without a cause: {stop}")),
        }
    }

    /// Runs a mirror with pauses and crashes.
    pub(super) async fn run_mirror(&self, link: &Link) -> Attempt {
        let (mirror, allows_stale) = (self.mirror(link), self.state().allows_stale);
        let mut run = pin!(mirror.run(|event| match event {
            Event::Warning(warning) => self.note(warning),
            Event::Progress { partitions, .. } => partitions.values().for_each(|it| self.check_stop(it.stop.as_ref())),
        }));
        while self.state().running.contains_key(&Role::Inspector) {
            if let Some(result) = self.runtime.within(Span::seconds(1), &mut run).await {
                return Ok(result?);
            } else if self.one_in(15) || allows_stale != self.state().allows_stale {
                return self.runtime.crash().await;
            } else if self.one_in(30) {
                self.runtime.pause(self.within_chaos(self.random_span(Span::seconds(5)))).await;
            }
        }
        Ok(())
    }

    pub(super) async fn promote(&self, link: &Link) -> Attempt {
        let Some(at) = self.common.line.cut_over else { return Ok(()) };
        let wait = (Instant::default() + at).since(self.state().now);
        self.sleep_during_chaos(wait).await;
        if self.common.line.forced {
            self.state().is_moving = true;
            self.sleep_during_chaos(self.random_span(Span::seconds(1))).await;
            let promoted = mirror::force_promotion(&Destination::new(&link.client), &self.pattern(MIRROR)).await?;
            if promoted.len() < self.common.topics.len() {
                return Err("a topic has no mirror yet".into());
            }
        } else {
            let ends = self.committed_ends();
            if self.state().required.is_none() {
                let offsets = link.group_offsets("", &self.common.group).await?;
                self.state().required = Some((ends.clone(), offsets));
            }
            let mirror = self.mirror(link);
            let promotion = mirror.promote(PROMOTION, |step| self.state().is_moving |= step == Step::Promoting);
            match self.or_crash(Span::seconds(10), promotion).await {
                Ok(_) => self.state().required.iter_mut().for_each(|(required, _)| required.clone_from(&ends)),
                // A batch that a producer has given up may be stored at any time.
                Err(error @ Error::LeftBehind(_)) => self.note(error),
                Err(Error::Differences(found)) if self.common.may_drop_tombstones && found.iter().any(keeps_key) => {
                    self.state().allows_stale = true;
                    return Err(Error::Differences(found).into());
                }
                Err(error) => return Err(error.into()),
            }
        }
        self.state().is_promoted = true;
        Ok(())
    }

    /// Inspects the copy from time to time, and ends when it is complete after the chaos.
    pub(super) async fn inspect(&self, link: &mut Link) -> Attempt {
        while !self.is_healing() {
            self.sleep_during_chaos(self.random_span(Span::seconds(10))).await;
            self.inspect_copy(link, false).await?;
            if self.one_in(3) {
                self.check_status_and_verify(link).await?;
            }
        }
        self.await_others(|role| matches!(role, Role::Writer(_) | Role::Operator | Role::Promoter)).await;
        self.check_caught_up(link).await?;
        self.inspect_copy(link, true).await?;
        self.check_status_and_verify(link).await
    }

    /// Fails, and may be repeated, while the copy lacks anything that it must have in the end.
    async fn check_caught_up(&self, link: &Link) -> Attempt {
        let (admin, group) = (&link.admin, &self.common.group);
        let is_promoted = self.state().is_promoted;
        for topic in self.common.topics.iter().filter(|_| !is_promoted) {
            let copy = format!("{MIRROR}{topic}");
            let (there, here) = (admin.offsets(topic).await?, admin.offsets(&copy).await?);
            if there != here {
                return Err(format!("{topic} has the offsets {there:?}, and its mirror {here:?}").into());
            }
            let (there, here) = (admin.topic_config(topic).await?, admin.topic_config(&copy).await?);
            if there[CHANGED_CONFIG].value != here[CHANGED_CONFIG].value {
                return Err(format!("{topic} has another {CHANGED_CONFIG} than its mirror").into());
            }
        }
        let (mut there, here) = (link.group_offsets("", group).await?, link.group_offsets(MIRROR, group).await?);
        if is_promoted {
            // A late commit may have moved the source's group in either direction.
            let required = self.state().required.clone().unwrap_or_default().1;
            there =
                required.into_iter().filter_map(|(log, it)| Some((log.clone(), it.min(*there.get(&log)?)))).collect();
        }
        let is_behind = there.iter().any(|(log, offset)| here.get(log) < Some(offset));
        if self.common.keeps_offsets && (is_behind || !is_promoted && here != there) {
            return Err(format!("the group needs the offsets {there:?}, and its copy has {here:?}").into());
        }
        Ok(())
    }

    async fn inspect_copy(&self, link: &mut Link, is_last: bool) -> Attempt {
        let common = &*self.common;
        // Before the scans, because the ends only grow.
        let offsets = link.group_offsets(MIRROR, &common.group).await?;
        let moved = link.group_offsets(MIRROR, &common.moving_group).await?;
        self.check_forward(&common.moving_group, &moved);
        let logs = self.state().logs.clone();
        let required = self.state().required.clone().filter(|_| is_last);
        for log in &logs {
            if is_last || self.one_in(5) {
                self.check_log(link, "", log, 0, false).await?;
            }
            let required = required.as_ref().and_then(|(ends, _)| ends.get(log)).copied().unwrap_or(0);
            let end = self.check_log(link, MIRROR, log, required, is_last && !common.line.forced).await?;
            if let Some(offset) = offsets.get(log).filter(|offset| end > 0 && **offset > end) {
                return self
                    .fail(format!("the group's copy is at offset {offset} of {log:?}, whose mirror ends at {end}"));
            }
            if *log == logs[0] && end > 0 && self.one_in(2) {
                self.move_group(link, log, end).await?;
            }
        }
        Ok(())
    }

    /// The group continues at the mirror, ahead of its offset at the source. It always commits the same offset, so a
    /// late request cannot move it back.
    async fn move_group(&self, link: &Link, log: &Log, end: i64) -> Attempt {
        let offset = *self.state().moved_to.get_or_insert(end);
        let (group, topic) = (&self.common.moving_group, format!("{MIRROR}{}", log.0));
        link.admin.set_group_offsets(&format!("{MIRROR}{group}"), [(topic.as_str(), log.1, offset)]).await?;
        self.check_forward(group, &[(log.clone(), offset)].into());
        Ok(())
    }

    fn check_forward(&self, group: &str, offsets: &Offsets) {
        let before = self.state().copied_offsets.insert(group.to_owned(), offsets.clone()).unwrap_or_default();
        if self.common.keeps_offsets && before.iter().any(|(log, offset)| offsets.get(log) < Some(offset)) {
            self.refuse(format!("the copy of group {group} goes back from {before:?} to {offsets:?}"));
        }
    }

    /// Runs `status` and `verify`.
    async fn check_status_and_verify(&self, link: &Link) -> Attempt {
        let mirror = self.mirror(link);
        for topic in mirror.status().await?.topics {
            if topic.state == TopicState::Diverged {
                return self.fail(format!("status calls {} diverged", topic.name));
            }
            topic.partitions.iter().for_each(|partition| self.check_stop(partition.stop.as_ref()));
            if topic.state == TopicState::New {
                return Err("a topic has no mirror yet".into());
            }
        }
        let verified = mirror.verify(|verified, _| {
            // Once a produced tombstone has expired, nothing explains why the copy lacks an imported value.
            let is_explained = self.common.may_drop_tombstones
                && (self.state().is_moving || verified.difference.as_ref().is_some_and(keeps_key));
            if verified.difference.is_some() && !is_explained {
                self.refuse(format!("verify raises an alarm: {verified:?}"));
            }
        });
        Ok(verified.await?)
    }
}
