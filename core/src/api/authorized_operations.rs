//! Which operations a client may perform on a resource, for those who ask (KIP-430). There are no access rules, so these are all
//! that a resource of the type has, as in Kafka without an authorizer.

use kauri_protocol::messages::metadata::AUTHORIZED_OPERATIONS_OMITTED;

/// Kafka's AclOperation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Read = 3,
    Write = 4,
    Create = 5,
    Delete = 6,
    Alter = 7,
    Describe = 8,
    ClusterAction = 9,
    DescribeConfigs = 10,
    AlterConfigs = 11,
    IdempotentWrite = 12,
}

/// Kafka's ResourceType.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    Topic,
    Group,
    Cluster,
    TransactionalId,
}

impl Resource {
    pub const fn operations(self) -> &'static [Operation] {
        use Operation::*;
        match self {
            Self::Topic => &[Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs],
            Self::Group => &[Read, Delete, Describe, DescribeConfigs, AlterConfigs],
            Self::Cluster => &[Create, Alter, Describe, ClusterAction, DescribeConfigs, AlterConfigs, IdempotentWrite],
            Self::TransactionalId => &[Write, Describe],
        }
    }

    /// Its operations, one bit each.
    const fn bits(self) -> i32 {
        let (mut set, mut at) = (0, 0);
        while at < self.operations().len() {
            set |= 1 << self.operations()[at] as u8;
            at += 1;
        }
        set
    }
}

pub(super) const TOPIC: i32 = Resource::Topic.bits();
pub(super) const GROUP: i32 = Resource::Group.bits();
pub(super) const CLUSTER: i32 = Resource::Cluster.bits();

/// The field of a response: omitted unless the request asks for it.
pub(super) fn if_asked(is_asked: bool, operations: i32) -> i32 {
    if is_asked { operations } else { AUTHORIZED_OPERATIONS_OMITTED }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sets_are_those_of_apache_kafka() {
        // What `AclEntry.supportedOperations` of Apache Kafka 4.3 gives.
        assert_eq!((TOPIC, GROUP, CLUSTER), (0xdf8, 0xd48, 0x1fa0));
    }
}
