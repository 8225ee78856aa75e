//! The former names of items.
#![allow(missing_docs, non_upper_case_globals, reason = "the present names have the documentation")]

pub use crate::basics::TIMEOUT as PATIENCE;

impl crate::page::Count {
    pub const SyncsHurt: Self = Self::SyncsInjected;
}

#[cfg(feature = "grpc")]
impl crate::cluster::Cluster {
    pub fn set_place(&mut self, index: usize, setup: crate::cluster::MemberSetup) {
        self.set_setup(index, setup);
    }
}

#[cfg(feature = "grpc")]
impl crate::ledger::Ledger {
    pub async fn judge(&mut self, endpoint: &str) -> Result<(), String> {
        self.check(endpoint).await
    }
}
