//! An in-memory database for tests. After every call it records which data would survive a power
//! cut, and it can fail from a chosen call on.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{Backend, EngineError, Pair, Pairs, Stored, Values};

/// The contents of the simulated disk.
pub(crate) type DurableImage = Arc<BTreeMap<Vec<u8>, Bytes>>;

/// A call that modifies the database. Calls are recorded in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum BackendCall {
    Write { puts: usize },
    Remove,
    Flush,
}

#[derive(Default)]
struct FaultyDisk {
    /// The data that handles read.
    live: BTreeMap<Vec<u8>, Bytes>,
    /// The data that would survive a power cut now.
    durable: DurableImage,
    /// Each call, with the data that would survive a power cut right after it.
    calls: Vec<(BackendCall, DurableImage)>,
    fail_at: Option<usize>,
    /// The number of bytes that each flush claims to have written.
    flush_bytes: u64,
}

/// A handle to the simulated database. All clones share one simulated disk.
#[derive(Clone, Default)]
pub(crate) struct FaultyBackend {
    disk: Arc<Mutex<FaultyDisk>>,
}

impl FaultyBackend {
    /// Creates a database from the data that survived a power cut.
    pub(crate) fn after_power_cut(image: &DurableImage) -> Self {
        let backend = Self::default();
        backend.disk.lock().live = image.as_ref().clone();
        backend.disk.lock().durable = image.clone();
        backend
    }

    /// Makes the modifying call with this number (counted from 0) fail, and all later modifying
    /// calls too.
    pub(crate) fn fail_at(&self, call: usize) {
        self.disk.lock().fail_at = Some(call);
    }

    /// Sets the number of bytes that each flush claims to have written.
    pub(crate) fn flushes_write(&self, bytes: u64) {
        self.disk.lock().flush_bytes = bytes;
    }

    /// Returns all modifying calls so far, each with the data that was durable after the call.
    pub(crate) fn calls(&self) -> Vec<(BackendCall, DurableImage)> {
        self.disk.lock().calls.clone()
    }

    /// The data that a handle would read now.
    pub(crate) fn live(&self) -> BTreeMap<Vec<u8>, Bytes> {
        self.disk.lock().live.clone()
    }
}

impl FaultyDisk {
    fn record(&mut self, call: BackendCall) -> Result<(), EngineError> {
        if self.fail_at.is_some_and(|at| self.calls.len() >= at) {
            return Err(EngineError { doing: "test", cause: format!("{call:?} fails") });
        }
        if call == BackendCall::Flush {
            self.durable = Arc::new(self.live.clone());
        }
        let durable = self.durable.clone();
        self.calls.push((call, durable));
        Ok(())
    }
}

impl Backend for FaultyBackend {
    fn write(&mut self, puts: Vec<Pair>) -> Result<(), EngineError> {
        let mut disk = self.disk.lock();
        disk.record(BackendCall::Write { puts: puts.len() })?;
        disk.live.extend(puts.into_iter().map(|(key, value)| (key, Bytes::from(value))));
        Ok(())
    }

    fn remove(&mut self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let mut disk = self.disk.lock();
        disk.record(BackendCall::Remove)?;
        Ok(disk.live.remove(key))
    }

    fn flush(&mut self) -> Result<u64, EngineError> {
        let mut disk = self.disk.lock();
        disk.record(BackendCall::Flush)?;
        Ok(disk.flush_bytes)
    }

    fn get(&mut self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        Ok(self.disk.lock().live.get(key).cloned())
    }

    fn scan(
        &mut self,
        range: Range<Vec<u8>>,
        limit: usize,
        limit_bytes: usize,
        _: Values,
    ) -> Result<Pairs, EngineError> {
        let disk = self.disk.lock();
        let mut pairs = Pairs::new();
        let mut bytes = 0;
        for (key, value) in disk.live.range(range).take(limit) {
            bytes += key.len() + value.len();
            pairs.push((Bytes::from(key.clone()), value.clone()));
            if bytes >= limit_bytes {
                break;
            }
        }
        Ok(pairs)
    }

    fn scan_all(
        &mut self,
        _: Values,
        each: &mut dyn FnMut(Stored, Stored) -> bool,
    ) -> Result<(), EngineError> {
        for (key, value) in &self.live() {
            if !each(Stored::from(key.as_slice()), Stored::from(value.as_ref())) {
                break;
            }
        }
        Ok(())
    }

    fn reader(&self) -> Box<dyn Backend> {
        Box::new(self.clone())
    }

    fn close(self: Box<Self>) {}
}
