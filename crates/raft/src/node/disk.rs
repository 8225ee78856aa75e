//! Queries the free disk space of the members.

use super::Node;

impl Node {
    /// Whether this member's disk is so full that it may soon accept no more entries.
    pub fn is_short_of_disk(&self) -> bool {
        self.inner.proposer.is_short_of_disk(&self.inner.reader)
    }

    /// The free bytes on this member's disk, not counting the reserve that client writes must leave
    /// free.
    pub fn disk_room(&self) -> u64 {
        self.inner.proposer.disk_room(&self.inner.reader)
    }

    /// Asks another member for its [`Node::disk_room`]. Returns `None` if the member does not
    /// respond.
    pub async fn member_disk_room(&self, member: u64) -> Option<u64> {
        let link = self.inner.peers.link(member);
        let answer = link.describe(self.inner.election_timeout / 2).await?;
        Some(answer.disk_room.unwrap_or(if answer.short_of_disk { 0 } else { u64::MAX }))
    }
}
