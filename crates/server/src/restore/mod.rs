//! The checks that a restored, recovered or migrated member passes before it serves clients.

pub(crate) mod raise;
