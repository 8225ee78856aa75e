//! Consensus, the connections between members and applying share one thread, so that a write passes
//! through these stages without waking another thread. Clients are served by the other threads, and
//! cannot delay a heartbeat.

use tokio::runtime::{Builder, Handle, Runtime};

use crate::clients::job::Job;

/// The runtime with the single consensus thread. Dropping this value ends the runtime's tasks.
pub(super) struct ConsensusThread {
    handle: Handle,
    /// This is `None` only during `drop`.
    runtime: Option<Runtime>,
}

impl ConsensusThread {
    pub(super) fn start() -> Self {
        // Only the multi-threaded runtime can move its tasks to another thread while one task
        // blocks.
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).thread_name("consensus").enable_all().build();
        let runtime = runtime.expect("the process may open three more files");
        Self { handle: runtime.handle().clone(), runtime: Some(runtime) }
    }

    pub(super) fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Runs `work`, and the tasks that it spawns, on the consensus thread. Dropping the future
    /// cancels `work`.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> T {
        Job::spawn_on(work, &self.handle).await.expect("the work does not panic")
    }
}

impl Drop for ConsensusThread {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
