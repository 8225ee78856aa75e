//! The lock check: every fenced write must belong to the current lock holder, and an earlier holder
//! must not write after a later one. The check uses only the log. Unfenced writes may overlap, so
//! they are only counted.

use super::{Findings, Log, Rule};
use crate::workload::{FENCED, LOCK, PLAIN, fence};

/// Checks the fenced writes. Returns the number of unfenced writes that came after those of a later
/// holder.
pub(super) fn check(log: &Log, findings: &mut Findings) -> usize {
    // Create revision of the lock key; 0 while the lock is free.
    let mut holder = 0;
    let mut newest = 0;
    let mut newest_plain = 0;
    let mut late = 0;
    for (revision, events) in log.revisions() {
        for event in events {
            let effect = event.put.as_ref().and_then(|row| fence(&row.value));
            match (event.key.as_str(), effect) {
                (FENCED, Some(fence)) => {
                    if fence != holder {
                        let proof = format!(
                            "revision {revision}: effect of holder {fence}; \
                             the lock was created at {holder} (0: free)"
                        );
                        findings.add(Rule::LockBroken, proof);
                    }
                    if fence < newest {
                        let proof =
                            format!("revision {revision}: effect of {fence} after one of {newest}");
                        findings.add(Rule::LockBroken, proof);
                    }
                    newest = fence.max(newest);
                }
                (PLAIN, Some(fence)) => {
                    late += usize::from(fence < newest_plain);
                    newest_plain = fence.max(newest_plain);
                }
                _ => {}
            }
            if event.key == LOCK {
                holder = event.put.as_ref().map_or(0, |row| row.create);
            }
        }
    }
    late
}
