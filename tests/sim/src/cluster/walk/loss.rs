//! Damages the data of a stopped member: removes its state or log, or replaces them by an earlier
//! copy, as after restoring an old volume.

use std::fs;
use std::io;
use std::path::Path;

use kelson_storage::log::SimDisk;

use super::super::disk::LogDisk;
use super::super::driver::{copy_tree, lies};
use super::super::world::name;
use super::Walk;
use super::table::Loss;

/// The state's path in the data directory.
const STATE: &str = "member/state";

impl Walk {
    /// Damages the data of a member, which must be down.
    pub(super) fn lose_data(&mut self, member: usize, loss: Loss) {
        if self.driver.is_over() {
            return;
        }
        self.driver.say(&format!("m{member} loses {loss:?}"));
        let lies = lies(self.driver.world.run.flaw);
        let dir = self.driver.world.slots[member].lock().dir.clone();
        let kept = self.copy.take();
        let (files, log) = match loss {
            Loss::Back => (kept.as_ref().map(|(files, _)| put_back(files, &dir, "")), true),
            Loss::LogBack => (None, true),
            Loss::StateBack => {
                (kept.as_ref().map(|(files, _)| put_back(files, &dir, STATE)), false)
            }
            Loss::Log => (None, true),
            Loss::State => (Some(fs::remove_dir_all(dir.join(STATE))), false),
            Loss::LogAndState => (Some(fs::remove_dir_all(dir.join(STATE))), true),
            Loss::All => (Some(fs::remove_dir_all(&dir)), true),
        };
        if let Some(Err(error)) = files {
            let text = format!("the simulation cannot change {}: {error}", dir.display());
            return self.driver.world.history.lock().violate(text);
        }
        let mut slot = self.driver.world.slots[member].lock();
        if log {
            let log = kept.map_or_else(SimDisk::new, |(_, log)| log);
            slot.disk = LogDisk::new(log, lies);
        }
        if loss == Loss::All {
            // As for a new member, the operator configures the current members as the initial
            // cluster.
            slot.is_joining = true;
            let seats = self.seats.iter().enumerate().filter(|(_, seat)| !seat.urls.is_empty());
            slot.cluster = seats.map(|(at, seat)| (name(at), seat.urls.clone())).collect();
        }
        slot.has_lost = true;
        drop(slot);
        self.driver.world.history.lock().forget(member);
    }
}

/// Replaces a part of a directory by the same part of a copy.
fn put_back(copy: &Path, dir: &Path, part: &str) -> io::Result<()> {
    let from = copy.join(part);
    let to = dir.join(part);
    fs::remove_dir_all(&to)?;
    copy_tree(&from, &to)
}
