//! Stops the process: receives the signals that request a shutdown, notifies listeners and
//! requests, and finally ends the process with the same signal, so that a shell or a supervisor
//! sees the cause.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use signal_hook::consts::{
    SIGALRM, SIGINT, SIGIO, SIGPROF, SIGTERM, SIGUSR1, SIGUSR2, SIGVTALRM, SIGXCPU, SIGXFSZ,
};
use signal_hook::flag;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Notify, watch};

/// Longest wait for clients to close their connections once no request is in flight.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The real-time signals that the C libraries do not reserve for themselves.
const REAL_TIME_SIGNALS: std::ops::RangeInclusive<i32> = 35..=64;

/// Listens for SIGTERM and SIGINT.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

/// The signal that requested the shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopSignal {
    /// SIGTERM.
    Terminate,
    /// SIGINT.
    Interrupt,
}

impl Signals {
    /// Installs handlers for SIGTERM and SIGINT. From then on, these signals no longer kill the
    /// process by default.
    ///
    /// # Errors
    /// The system refuses to install a handler.
    pub(crate) fn new() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    /// Waits for either signal.
    ///
    /// # Cancel safety
    /// Cancel safe: the next call returns a signal that arrived in between.
    pub(crate) async fn received(&mut self) -> StopSignal {
        tokio::select! {
            _ = self.terminate.recv() => StopSignal::Terminate,
            _ = self.interrupt.recv() => StopSignal::Interrupt,
        }
    }
}

impl StopSignal {
    /// Returns the signal's name as Go prints it, for the log.
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Terminate => "terminated",
            Self::Interrupt => "interrupt",
        }
    }

    /// Ends the process by this signal's default action. Process 1 has no default action and exits
    /// with 0.
    pub fn end_process(self) -> ! {
        if std::process::id() != 1 {
            let number = match self {
                Self::Terminate => SIGTERM,
                Self::Interrupt => SIGINT,
            };
            if let Err(error) = signal_hook::low_level::emulate_default_handler(number) {
                tracing::warn!(%error, "cannot re-raise the signal");
            }
        }
        std::process::exit(0)
    }
}

/// Makes the process survive the signals that a Go program ignores. Log rotation rules send some of
/// these signals. Child programs get the default signal actions again.
pub fn ignore_idle_signals() {
    let named = [
        SIGUSR1,
        SIGUSR2,
        SIGALRM,
        SIGXCPU,
        SIGXFSZ,
        SIGVTALRM,
        SIGPROF,
        SIGIO,
        rustix::process::Signal::POWER.as_raw(),
    ];
    let unread = Arc::default();
    for number in named.into_iter().chain(REAL_TIME_SIGNALS) {
        // Registration fails if the system lacks this signal, which then cannot arrive either.
        let _refused = flag::register(number, Arc::clone(&unread));
    }
}

/// Returns a function to call before the process restarts itself, because a restart would lose a
/// received signal. The function ends the process if SIGTERM or SIGINT has already arrived, and
/// makes a later signal end the process immediately.
pub(crate) fn signal_guard() -> std::io::Result<impl Fn() + Send + Sync> {
    let received = Arc::default();
    let is_restarting = Arc::default();
    for number in [SIGTERM, SIGINT] {
        flag::register_usize(number, Arc::clone(&received), number as usize)?;
        match std::process::id() {
            1 => flag::register_conditional_shutdown(number, 0, Arc::clone(&is_restarting))?,
            _ => flag::register_conditional_default(number, Arc::clone(&is_restarting))?,
        };
    }
    Ok(move || {
        is_restarting.store(true, Ordering::SeqCst);
        match received.load(Ordering::SeqCst) as i32 {
            SIGTERM => StopSignal::Terminate.end_process(),
            SIGINT => StopSignal::Interrupt.end_process(),
            _ => {}
        }
    })
}

/// The shutdown state of a running server, shared by its listeners and requests.
#[derive(Clone)]
pub(crate) struct Shutdown {
    stage: watch::Sender<ShutdownStage>,
    stopping: watch::Sender<bool>,
    in_flight: Arc<InFlight>,
    connections: Arc<InFlight>,
    has_traffic: Arc<AtomicBool>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ShutdownStage {
    Serving,
    /// New connections and requests are refused, while requests in flight continue.
    Draining,
    /// Connections are dropped.
    Closing,
}

#[derive(Default)]
struct InFlight {
    count: AtomicUsize,
    /// Whether the shutdown waits for `count` to reach zero. Until then, a call that ends skips the
    /// notification, which would take a lock.
    is_awaited: AtomicBool,
    idle: Notify,
}

/// Makes the shutdown wait for a request or a connection until this guard is dropped.
pub(crate) struct RequestGuard {
    in_flight: Arc<InFlight>,
}

impl Default for Shutdown {
    fn default() -> Self {
        Self {
            stage: watch::Sender::new(ShutdownStage::Serving),
            stopping: watch::Sender::new(false),
            in_flight: Arc::default(),
            connections: Arc::default(),
            has_traffic: Arc::default(),
        }
    }
}

impl Shutdown {
    /// Begins the shutdown: listeners and connections accept nothing new, and long streams end.
    pub(crate) fn begin(&self) {
        self.stopping.send_replace(true);
        self.stage.send_replace(ShutdownStage::Draining);
    }

    /// Returns a flag that becomes true when [`Shutdown::begin`] is called. Services use the flag
    /// to end streams that would not end by themselves.
    #[must_use]
    pub(crate) fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    /// Drops all connections at once.
    pub(crate) fn close(&self) {
        self.stage.send_replace(ShutdownStage::Closing);
    }

    /// Returns once [`Shutdown::begin`] was called.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub(crate) async fn begun(&self) {
        self.reached(ShutdownStage::Draining).await;
    }

    /// Returns once [`Shutdown::close`] was called.
    ///
    /// # Cancel safety
    /// Cancel safe.
    pub(crate) async fn closed(&self) {
        self.reached(ShutdownStage::Closing).await;
    }

    async fn reached(&self, stage: ShutdownStage) {
        let mut current = self.stage.subscribe();
        // The wait fails only if the sender is dropped, which cannot happen while `self` exists.
        let _never = current.wait_for(|current| *current >= stage).await;
    }

    /// Counts a unary request until the guard is dropped.
    #[must_use]
    pub(crate) fn request(&self) -> RequestGuard {
        RequestGuard::new(&self.in_flight)
    }

    /// Counts a connection until the guard is dropped.
    #[must_use]
    pub(crate) fn connection(&self) -> RequestGuard {
        RequestGuard::new(&self.connections)
    }

    /// Records that a client is still reading the data that was sent to it.
    pub(crate) fn note_traffic(&self) {
        self.has_traffic.store(true, Ordering::Relaxed);
    }

    /// Waits until no unary request is in flight, for at most `request_timeout`; a request that
    /// still runs after that time is stuck. Then gives clients a moment to close the connections
    /// that were asked to end, and extends that moment up to `request_timeout` while responses are
    /// still being delivered. If the server closed a connection itself, a request could be in
    /// transit, and the client could not know whether it is safe to retry.
    pub(crate) async fn drained(&self, request_timeout: Duration) {
        let start = tokio::time::Instant::now();
        if tokio::time::timeout(request_timeout, self.in_flight.idle()).await.is_err() {
            tracing::warn!("closing connections although requests are in flight");
        }
        // The loop ends when all connections are closed, or when the remaining clients stop reading
        // or run out of time.
        while tokio::time::timeout(CLOSE_TIMEOUT, self.connections.idle()).await.is_err()
            && self.has_traffic.swap(false, Ordering::Relaxed)
            && start.elapsed() < request_timeout
        {}
    }
}

impl InFlight {
    async fn idle(&self) {
        self.is_awaited.store(true, Ordering::SeqCst);
        loop {
            let notified = self.idle.notified();
            if self.count.load(Ordering::SeqCst) == 0 {
                return;
            }
            notified.await;
        }
    }
}

impl RequestGuard {
    fn new(in_flight: &Arc<InFlight>) -> Self {
        in_flight.count.fetch_add(1, Ordering::SeqCst);
        Self { in_flight: Arc::clone(in_flight) }
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let InFlight { count, is_awaited, idle } = &*self.in_flight;
        if count.fetch_sub(1, Ordering::SeqCst) == 1 && is_awaited.load(Ordering::SeqCst) {
            idle.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn draining_waits_for_the_last_request() {
        let shutdown = Shutdown::default();
        let guard = shutdown.request();
        let waiting = tokio::spawn({
            let shutdown = shutdown.clone();
            async move { shutdown.drained(Duration::from_secs(60)).await }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        drop(guard);
        waiting.await.expect("no panic");
    }

    #[tokio::test]
    async fn draining_waits_no_longer_than_a_request_may_take() {
        let shutdown = Shutdown::default();
        let _stuck = shutdown.request();
        let drained = shutdown.drained(Duration::from_millis(1));
        tokio::time::timeout(Duration::from_secs(5), drained).await.expect("it gives up");
    }

    #[tokio::test]
    async fn asking_reaches_those_who_come_late() {
        let shutdown = Shutdown::default();
        shutdown.begin();
        shutdown.begun().await;
    }
}
