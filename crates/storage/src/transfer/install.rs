//! Installs a received state. First the file that names the current generation is replaced, then
//! the state in memory. After a crash the member starts with either the complete old state or the
//! complete new one.

use super::ReceivedState;
use crate::backend::generation::make_current;
use crate::backend::persist::Persister;
use crate::backend::recover;
use crate::backend::values::Database;
use crate::base::failpoint;
use crate::base::types::Fatal;
use crate::mvcc::load::RowRun;
use crate::mvcc::store::Store;

impl Store {
    /// Replaces the whole state with a received state, which is durable when this call returns.
    /// Readers, the feed and all watch channels stay valid, and from then on show the history,
    /// leases, alarms and members of the new state. The caller must purge the log up to the new
    /// position after this call, never before it.
    ///
    /// The call blocks for seconds per million keys, and reads of keys and leases wait during that
    /// time.
    ///
    /// # Errors
    /// The received state is older than the applied state, or a file or thread operation failed.
    /// After a failed operation, either state may be the current one on disk. The caller must end
    /// the process, and the next start finds one of the two states complete.
    pub fn install(&mut self, received: ReceivedState) -> Result<(), Fatal> {
        let applied = self.applied();
        let incoming = received.applied();
        if incoming.index < applied.index {
            let text = format!("a state of entry {} cannot replace", incoming.index);
            return Err(Fatal(format!("{text} that of entry {}", applied.index)));
        }
        failpoint::hit("raftBeforeApplySnap");
        let state = self.state().clone();
        let storage = &state.storage;
        let draft = received.keep();
        if draft.state_dir.path != storage.state_dir.path {
            return Err(Fatal("the received state belongs to another store".to_owned()));
        }
        make_current(&draft.state_dir, &draft.dir).map_err(|error| Fatal(error.to_string()))?;
        failpoint::hit("applyBeforeOpenSnapshot");
        self.replace(|mut loader| {
            let add = |_, run| loader.add(run);
            let (dir, backend, tables) =
                recover::load(&draft.dir, draft.state_dir.cache_bytes, RowRun::new, add)
                    .map_err(|error| Fatal(error.to_string()))?;
            backend.close();
            let backend = Database::open_checked(&dir, draft.state_dir.cache_bytes)
                .map_err(|error| Fatal(error.to_string()))?;
            let loaded = loader.finish(tables);
            let start = loaded.persister_start(dir, state.persister().progress());
            let persister =
                Persister::start(backend, storage.persist.clone(), storage.durable.clone(), start)
                    .map_err(|error| Fatal(format!("cannot start the state threads: {error}")))?;
            Ok((loaded, persister))
        })?;
        tracing::info!(index = incoming.index, from = applied.index, "installed a received state");
        tracing::info!("incoming-leader-snapshot-index" = incoming.index, "applied snapshot");
        failpoint::hit("raftAfterApplySnap");
        Ok(())
    }
}
