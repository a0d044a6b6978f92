//! The enumerations of access control lists (ACLs), with the numbers that they have on the wire (KIP-140, KIP-290).

/// In a filter, this number matches every value of an enumeration.
pub const ANY: i8 = 1;
/// In a filter, this pattern type matches every rule that applies to the resource name.
pub const MATCH: i8 = 2;
/// The name of the one resource of type [`Resource::Cluster`].
pub const CLUSTER_NAME: &str = "kafka-cluster";
/// A Kauri-specific [`Resource::Cluster`]. A principal that is allowed [`Operation::All`] on it is a super user.
pub const SUPER_USERS_NAME: &str = "kauri-super-users";
/// Matches any resource name (in a literal pattern) or any host. The principal `User:*` matches any user.
pub const WILDCARD: &str = "*";

macro_rules! enumeration {
    ($(#[$about:meta])* $name:ident { $($variant:ident = $code:literal,)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name {
            $($variant = $code,)*
        }

        impl $name {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            #[must_use]
            pub fn from_code(code: i8) -> Option<Self> {
                Self::ALL.iter().copied().find(|known| *known as i8 == code)
            }

            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => stringify!($variant),)*
                }
            }
        }
    };
}

enumeration! {
    /// Kafka's AclOperation.
    Operation {
        All = 2,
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
        CreateTokens = 13,
        DescribeTokens = 14,
        TwoPhaseCommit = 15,
    }
}

enumeration! {
    /// Kafka's ResourceType. Kauri stores ACLs for delegation tokens and users, although no API checks them.
    Resource {
        Topic = 2,
        Group = 3,
        Cluster = 4,
        TransactionalId = 5,
        DelegationToken = 6,
        User = 7,
    }
}

enumeration! {
    /// How a rule names its resources.
    Pattern {
        Literal = 3,
        Prefixed = 4,
    }
}

enumeration! {
    Permission {
        Deny = 2,
        Allow = 3,
    }
}

impl Resource {
    /// The operations that apply to this resource type.
    #[must_use]
    pub const fn operations(self) -> &'static [Operation] {
        use Operation::*;
        match self {
            Self::Topic => &[Read, Write, Create, Delete, Alter, Describe, DescribeConfigs, AlterConfigs],
            Self::Group => &[Read, Delete, Describe, DescribeConfigs, AlterConfigs],
            Self::Cluster => &[Create, Alter, Describe, ClusterAction, DescribeConfigs, AlterConfigs, IdempotentWrite],
            Self::TransactionalId => &[Write, Describe],
            Self::DelegationToken => &[Describe],
            Self::User => &[CreateTokens, DescribeTokens],
        }
    }
}
