//! Counts client connections by address, and reports when the limits are exceeded.
//!
//! Invariant: the counts include all open connections except those about to be closed for exceeding a limit.

use core::net::IpAddr;
use std::{collections::BTreeMap, time::Duration};

use crate::time::Monotonic;

/// The minimum interval between reports, since thousands of connections may be closed per second.
const REPORT_PAUSE: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct ConnectionQuotas {
    pub(super) per_address: usize,
    pub(super) total_max: usize,
    total: usize,
    by_address: BTreeMap<IpAddr, usize>,
    closed: u64,
    /// The value of `closed` at the last report.
    reported: u64,
    report_at: Monotonic,
}

/// A report of connections closed because of a connection limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SurplusReport {
    /// Connections closed since the last report.
    pub closed: u64,
    pub connections: usize,
    /// The address with the most connections.
    pub address: IpAddr,
    pub of_address: usize,
}

impl ConnectionQuotas {
    pub(super) fn new(total_max: usize, per_address: usize) -> Self {
        let (total, by_address) = (0, BTreeMap::new());
        Self { per_address, total_max, total, by_address, closed: 0, reported: 0, report_at: Monotonic::default() }
    }

    pub(super) fn opened(&mut self, address: IpAddr) {
        self.total += 1;
        *self.by_address.entry(address).or_default() += 1;
    }

    pub(super) fn ended(&mut self, address: IpAddr) {
        self.total -= 1;
        let of_address = self.by_address.get_mut(&address).expect("an open connection's address has a count");
        *of_address -= 1;
        if *of_address == 0 {
            self.by_address.remove(&address);
        }
    }

    /// Records that a connection from `address` is closed because of a limit.
    pub(super) fn closed(&mut self, address: IpAddr) {
        self.ended(address);
        self.closed += 1;
    }

    pub(super) fn is_exceeded_by(&self, address: IpAddr) -> bool {
        self.of(address) > self.per_address
    }

    pub(super) fn is_exceeded(&self) -> bool {
        self.total > self.total_max
    }

    pub(super) fn of(&self, address: IpAddr) -> usize {
        self.by_address.get(&address).copied().unwrap_or_default()
    }

    /// The address that has most connections, and how many.
    pub(super) fn largest(&self) -> Option<(IpAddr, usize)> {
        self.by_address.iter().max_by_key(|(_, count)| **count).map(|(address, count)| (*address, *count))
    }

    /// The number of connections closed because of a limit since the start.
    pub(super) fn closed_total(&self) -> u64 {
        self.closed
    }

    /// Takes a report, if connections were closed and one is due.
    pub(super) fn take_report(&mut self, now: Monotonic) -> Option<SurplusReport> {
        if self.closed == self.reported || now < self.report_at {
            return None;
        }
        let (address, of_address) = self.largest()?;
        let closed = self.closed - std::mem::replace(&mut self.reported, self.closed);
        self.report_at = now + REPORT_PAUSE;
        Some(SurplusReport { closed, connections: self.total, address, of_address })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_of_a_flood_are_rate_limited() {
        let (one, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let mut quotas = ConnectionQuotas::new(10, 2);
        assert_eq!(quotas.take_report(Monotonic(1)), None);
        quotas.opened(other);
        for _ in 0..5 {
            quotas.opened(one);
            if quotas.is_exceeded_by(one) {
                quotas.closed(one);
            }
        }
        assert_eq!((quotas.of(one), quotas.closed_total()), (2, 3));
        let crowd = SurplusReport { closed: 3, connections: 3, address: one, of_address: 2 };
        assert_eq!(quotas.take_report(Monotonic(1)), Some(crowd));
        quotas.opened(one);
        quotas.closed(one);
        let later = Monotonic(1) + REPORT_PAUSE;
        assert_eq!(quotas.take_report(Monotonic(later.0 - 1)), None);
        assert_eq!(quotas.take_report(later), Some(SurplusReport { closed: 1, ..crowd }));
        assert_eq!(quotas.take_report(later + REPORT_PAUSE), None, "no connection was closed since the last report");
        for address in [one, one, other] {
            quotas.ended(address);
        }
        assert!(quotas.by_address.is_empty());
    }
}
