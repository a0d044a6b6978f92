//! Brings consumers back from a follower whose node is down.
//!
//! A follower that is down cannot send consumers back, and franz-go leaves it only on a new leader epoch. So a leader
//! tracks its redirects in the current term, and transfers leadership (given another voter) if such a follower goes
//! down. Invariant: a partition that redirected no consumer to that follower keeps its leader.

use std::{collections::BTreeMap, time::Duration};

use super::follower_fetch::FollowerFetch;
use crate::{
    cluster::Cluster,
    config::NodeConfig,
    ids::{GroupId, NodeId, Term},
    network::Network,
    replicas::{Replicas, TRANSFERS_MAX, can_take_over},
    time::{Monotonic, Now},
};

/// The delay between leadership transfers, because each failed transfer blocks producers for an election timeout.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// The redirects of the current terms, keyed by follower node so that live nodes are skipped cheaply.
#[derive(Debug, Default)]
pub(super) struct Redirects(BTreeMap<NodeId, BTreeMap<GroupId, Redirect>>);

/// A redirect to a follower. It lasts the whole term, because a paused consumer stays there without fetching.
#[derive(Debug)]
struct Redirect {
    term: Term,
    transfer_from: Monotonic,
}

impl Redirects {
    pub(super) fn record(&mut self, group: GroupId, term: Term, follower: NodeId) {
        self.0.entry(follower).or_default().insert(group, Redirect { term, transfer_from: Monotonic::default() });
    }

    /// Forgets the redirects of terms that have ended.
    pub(super) fn sweep(&mut self, is_current: impl Fn(GroupId, Term) -> bool) {
        self.0.retain(|_, groups| {
            groups.retain(|group, redirect| is_current(*group, redirect.term));
            !groups.is_empty()
        });
    }
}

impl FollowerFetch {
    /// Transfers leadership where consumers were redirected to a node that is now down. Called periodically.
    pub(crate) fn transfer_for_stranded(
        &mut self,
        config: &NodeConfig,
        network: &Network,
        replicas: &mut Replicas,
        cluster: &Cluster,
        now: Now,
    ) {
        let (ineligible, mut transfers) = (cluster.ineligible_leaders(replicas), 0);
        let down = self.redirected.0.iter_mut().filter(|(node, _)| !cluster.image().is_live(**node));
        for (id, redirect) in down.flat_map(|(_, groups)| groups) {
            let Some(replica) = replicas.get(id) else { continue };
            if replica.group.term() != redirect.term || now.monotonic < redirect.transfer_from {
                continue;
            }
            let successor = replica.assignment.ranked().find(|&(member, node)| {
                node != config.node
                    && !cluster.lacks_tier_for(*id, node)
                    && replica.group.membership().voters.contains(&member)
                    && replica.group.progress_of(member).is_some_and(|progress| {
                        progress.recently_active && can_take_over(network, &ineligible, replica, node, &progress)
                    })
            });
            let Some((successor, _)) = successor.filter(|_| !replica.is_paused()) else { continue };
            sometimes!(ConsumersRecalled);
            assert!(replicas.transfer_leader(*id, successor), "this replica leads, and the successor is another voter");
            redirect.transfer_from = now.monotonic + RETRY_AFTER;
            transfers += 1;
            if transfers == TRANSFERS_MAX {
                return;
            }
        }
    }
}
