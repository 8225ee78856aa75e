//! Items that have another name now, for programs that use the old one.

pub use crate::backend::Backend as Place;
pub use crate::bump::RevisionBump as Raise;
pub use crate::choose::RestoreTarget as Wish;
pub use crate::cycle::{BackupCycle as Turn, CycleOutcome as Seen};
pub use crate::repository::Repository as Folder;
pub use crate::timeline::{REVISION_BUMP as RAISE, Timeline as History};
pub use crate::verification::decompress as unpack;

use crate::changes::{Block, Catalog, PinHandle, RecoveryPoints, Shipper};

impl Folder {
    /// The former name of [`Self::backend`].
    #[must_use]
    pub fn place(&self) -> &Place {
        self.backend()
    }
}

impl Shipper {
    /// The former name of [`Self::pin_handle`].
    pub fn hold(&self) -> PinHandle {
        self.pin_handle()
    }

    /// The former name of [`Self::backend`].
    pub fn place(&self) -> &Place {
        self.backend()
    }
}

impl Block {
    /// The former name of [`Self::compress`].
    pub fn pack(&self) -> std::io::Result<Vec<u8>> {
        self.compress()
    }
}

impl Wish {
    /// The former name of [`Self::points`].
    ///
    /// # Errors
    /// As there.
    pub fn moments<'a>(
        &self,
        repository: &'a Folder,
        catalog: &'a Catalog,
    ) -> Result<RecoveryPoints<'a>, String> {
        self.points(repository, catalog)
    }
}
