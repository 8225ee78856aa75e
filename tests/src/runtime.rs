//! Runs asynchronous tests.

/// Creates a tokio runtime with two threads, for tests that start and stop members between calls.
///
/// # Panics
///
/// If the system cannot start the threads.
pub fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime")
}

/// Runs a test on its own runtime.
pub fn run<T>(test: impl Future<Output = T>) -> T {
    runtime().block_on(test)
}
