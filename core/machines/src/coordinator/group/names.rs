//! The names that groups and their members go by, as distinct types.

use std::{fmt, sync::Arc};

macro_rules! name {
    ($(#[$doc:meta])* $name:ident) => {
        record! {
            $(#[$doc])*
            #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
            pub struct $name(Arc<str>);
        }

        impl $name {
            pub fn new(text: &str) -> Self {
                Self(text.into())
            }

            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
    };
}

name!(
    /// Kafka's `group.id`. May be empty: offsets can be kept under that name, too.
    GroupName
);
name!(
    /// One life of a member, minted by the coordinator; unique in its group for ever.
    MemberId
);
name!(
    /// Kafka's `group.instance.id`: a static member keeps it from life to life (KIP-345).
    InstanceId
);
