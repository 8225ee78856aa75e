//! Collects the warnings that a call logs on its own thread.

use std::sync::mpsc::{Sender, channel};

use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// Returns the result of the call, and its warnings with their fields.
pub(crate) fn of<T>(call: impl FnOnce() -> T) -> (T, String) {
    let (send, warnings) = channel();
    let result = tracing::subscriber::with_default(Warnings(send), call);
    (result, warnings.try_iter().collect())
}

struct Warnings(Sender<String>);

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        self.0.send(format!("{event:?}\n")).expect("`of` is waiting");
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
