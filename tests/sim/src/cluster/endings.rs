//! Simulates members that end their own process. All members share one real process, so only the
//! task that wanted to end it is stopped, and the driver then stops the member before time
//! advances. The driver also decides whether the member had a reason. Only walks use this module;
//! in other runs no member has a reason to end.

use std::fmt::{Debug, Write as _};

use parking_lot::Mutex;
use tokio::runtime::{Handle, Id};
use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// The log target of the message that `kelson_raft` writes just before it aborts the process.
const PLACE: &str = "kelson_raft::core::abort";

static ENDED: Mutex<Vec<(Id, String)>> = Mutex::new(Vec::new());

/// A log layer that watches for this message.
pub(super) struct Endings;

impl<S: Subscriber> Layer<S> for Endings {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        // Outside a runtime, or while a panic unwinds, the process really has to end.
        let runtime = Handle::try_current().ok().filter(|_| !std::thread::panicking());
        let Some(runtime) = runtime.filter(|_| event.metadata().target() == PLACE) else { return };
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            // Writing to a string does not fail.
            let _ = write!(text, "{} {value:?} ", field.name());
        });
        ENDED.lock().push((runtime.id(), text));
        std::panic::resume_unwind(Box::new("a member ended its process"));
    }
}

/// The members that have ended since the last call: the runtime of each, and the logged reason.
pub(super) fn take() -> Vec<(Id, String)> {
    std::mem::take(&mut ENDED.lock())
}
