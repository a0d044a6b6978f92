//! Records the events and actions of a run's instances, and its first failure.
//!
//! Invariant: events are printed immediately, in order with the services' output, so even a hung run has a trace.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    cell::RefCell,
    fmt::{self, Display},
};

use kauri_sim_client::pipe::Verdict;
use tracing::{Level, Metadata, Subscriber, field::Field, span};

use crate::{
    child::{self, ChildMessage},
    host::{self, Turn},
    observer,
};

#[derive(Default)]
struct Journal {
    /// The events of the current turn.
    notes: Vec<String>,
    verdict: Verdict,
    last_error: Option<String>,
}

thread_local! {
    static JOURNAL: RefCell<Journal> = RefCell::default();
}

/// Records panics, and `tracing` events while the guard lives.
pub(crate) fn open() -> tracing::subscriber::DefaultGuard {
    // tokio catches the panics of tasks, so only a hook sees all of them.
    std::panic::set_hook(Box::new(|panic| {
        let text = panic.to_string();
        let (location, message) = text.split_once(":\n").unwrap_or((&text, ""));
        let is_service = host::turn().is_some_and(|turn| turn.instance != observer::NAME);
        fail(format_args!("{} {location}", if is_service { "a service" } else { "the check" }), message);
    }));
    tracing::subscriber::set_default(Tracing)
}

pub(crate) fn close() -> Verdict {
    JOURNAL.take().verdict
}

pub(crate) fn take_notes() -> Vec<String> {
    JOURNAL.with_borrow_mut(|journal| std::mem::take(&mut journal.notes))
}

/// Adds an event of the running instance to the trace.
pub(crate) fn note(text: impl Display) {
    if let Some(Turn { instance, now }) = host::turn().filter(|turn| turn.instance != observer::NAME)
        && !host::is_killed()
    {
        let note = format!("{instance}: {text}");
        println!("{now} {note}");
        JOURNAL.with_borrow_mut(|journal| journal.notes.push(note));
    }
}

/// Records an action of the running instance. The determinism check compares the actions of two runs.
pub(crate) fn action(text: impl Display) {
    if let Some(Turn { instance, now }) = host::turn() {
        child::send_to_parent(ChildMessage::Action, format_args!("{now} {instance} {text}"));
    }
}

pub(crate) fn service_error(error: &str) {
    note(format_args!("returns an error: {error}"));
    JOURNAL.with_borrow_mut(|journal| journal.last_error = Some(with_turn(error)));
}

pub(crate) fn last_service_error() -> Option<String> {
    JOURNAL.with_borrow(|journal| journal.last_error.clone())
}

/// Fails the run, unless it has failed already. Shrinking compares `headline`, so it must name no instance or time.
pub(crate) fn fail(headline: impl Display, details: impl Display) {
    if has_failed() || host::is_killed() {
        return;
    }
    let explanation = format!("{headline}\n{}", with_turn(details));
    child::send_to_parent(ChildMessage::Failure, &explanation);
    let verdict = Verdict::Failed { at: host::turn().map(|turn| turn.now), explanation };
    JOURNAL.with_borrow_mut(|journal| journal.verdict = verdict);
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        println!("{backtrace}");
    }
}

pub(crate) fn has_failed() -> bool {
    JOURNAL.with_borrow(|journal| matches!(journal.verdict, Verdict::Failed { .. }))
}

fn with_turn(text: impl Display) -> String {
    host::turn().map_or_else(|| text.to_string(), |Turn { instance, now }| format!("{now} {instance}: {text}"))
}

/// Records `tracing` events: `DEBUG` and above for services, `INFO` and above for the SDK. Ignores spans.
struct Tracing;

impl Subscriber for Tracing {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let finest = if metadata.target().starts_with("kauri_client") { Level::INFO } else { Level::DEBUG };
        metadata.is_event() && *metadata.level() <= finest
    }

    fn event(&self, event: &tracing::Event<'_>) {
        let mut words = vec![event.metadata().level().to_string()];
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            words.push(if field.name() == "message" { format!("{value:?}") } else { format!("{field}={value:?}") });
        });
        note(words.join(" "));
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
