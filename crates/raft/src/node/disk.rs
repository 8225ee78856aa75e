//! How much room the disks of the members have.

use kelson_storage::DiskSpace;

use super::Node;

impl Node {
    /// The free bytes of this member's disk beyond its reserve.
    pub fn disk_room(&self) -> u64 {
        self.inner.proposer.disk_room(&self.inner.reader)
    }

    /// Asks another member for the same. `None` if it does not answer.
    pub async fn member_disk_room(&self, member: u64) -> Option<u64> {
        let link = self.inner.peers.link(member);
        let answer = link.describe(self.inner.election_timeout / 2).await?;
        Some(answer.disk_room.unwrap_or(if answer.short_of_disk { 0 } else { u64::MAX }))
    }

    /// Whether this member cannot catch up for lack of disk space, but could if another member's state took the
    /// place of its own. [`DataDir::set_wants_state`](kelson_storage::DataDir::set_wants_state) has the next
    /// start do that.
    pub async fn would_fit_another_state(&self) -> bool {
        let reader = &self.inner.reader;
        if self.inner.log.can_grow() && !reader.lacks_disk_space() {
            return false;
        }
        let Some(disk) = reader.disk_space().and_then(|space| DiskSpace::of(&space.dir)) else {
            return false;
        };
        let available = disk.free_bytes + reader.sizes().total.unsigned_abs();
        let Some(leader) = self.status().leader.filter(|id| *id != self.inner.member_id) else {
            return false;
        };
        let answer = self.inner.peers.link(leader).describe(self.inner.election_timeout).await;
        answer
            .and_then(|it| it.state_bytes)
            .is_some_and(|bytes| bytes + disk.wanted_bytes <= available)
    }
}
