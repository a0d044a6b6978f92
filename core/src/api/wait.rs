//! Typed waits: a handler declares the events that can resume it, and handles those only.
//!
//! Invariant: the broker sends a request only events that its handler asked for. This is the one place that checks it.

use crate::{
    broker::Broker,
    session::{CloseReason, Login, Reply, RequestContext},
    time::Now,
    waits::Event,
};

/// The result of starting or resuming a request.
pub(crate) enum Progress {
    Done(Reply),
    Waiting(Pending),
    /// Sends the reply, then sets the connection's login state or closes the connection.
    Login(Reply, Result<Login, CloseReason>),
}

/// Resumes a request with its next event.
pub(crate) type Pending = Box<dyn FnOnce(&mut Broker, Now, &RequestContext, Event) -> Progress + Send>;

/// Parks a request. `resume` gets `state` back with the next event.
pub(super) fn wait<S, E>(state: S, resume: fn(&mut Broker, Now, &RequestContext, S, E) -> Progress) -> Progress
where
    S: Send + 'static,
    E: TryFrom<Event, Error = Event> + 'static,
{
    Progress::Waiting(Box::new(move |broker, now, context, event| match E::try_from(event) {
        Ok(event) => resume(broker, now, context, state, event),
        Err(event) => unreachable!("{} does not wait for {event:?}", context.api),
    }))
}

/// Declares an enum with some of the variants of [`Event`], for [`wait`].
macro_rules! waits_for {
    ($(#[$about:meta])* $visibility:vis enum $name:ident { $($variant:ident $({ $($field:ident: $type:ty),* })?,)* }) => {
        $(#[$about])*
        $visibility enum $name {
            $($variant $({ $($field: $type),* })?,)*
        }

        impl TryFrom<crate::waits::Event> for $name {
            type Error = crate::waits::Event;

            fn try_from(event: crate::waits::Event) -> Result<Self, Self::Error> {
                match event {
                    $(crate::waits::Event::$variant { $($($field,)*)? .. } => Ok(Self::$variant $({ $($field),* })?),)*
                    other => Err(other),
                }
            }
        }
    };
}
pub(super) use waits_for;

waits_for! {
    /// The result of a linearizable read of the metadata.
    pub(super) enum MetadataRead {
        MetadataConfirmed,
        Deadline,
    }
}
