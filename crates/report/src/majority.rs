//! Determines from the members' hashes which members have diverged. A hash counts as correct only
//! if a majority of the voters has it. Learners are not counted, a voter that did not respond
//! matches no hash, and a tie gives no result.

use std::collections::BTreeMap;

/// The hashes of the members that have answered.
#[derive(Clone, Debug)]
pub struct Tally<H> {
    voters: Vec<u64>,
    members: BTreeMap<H, Vec<u64>>,
}

impl<H: Ord> Tally<H> {
    /// A tally without answers.
    #[must_use]
    pub fn new(voters: Vec<u64>) -> Self {
        Self { voters, members: BTreeMap::new() }
    }

    /// Counts the answer of a member.
    pub fn add(&mut self, member: u64, hash: H) {
        self.members.entry(hash).or_default().push(member);
    }

    /// The members that have answered, one list for each hash.
    pub fn groups(&self) -> impl Iterator<Item = &[u64]> {
        self.members.values().map(Vec::as_slice)
    }

    /// Whether there is more than one hash.
    #[must_use]
    pub fn differs(&self) -> bool {
        self.members.len() > 1
    }

    /// Whether each voter has answered.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.voters.iter().all(|voter| self.groups().any(|group| group.contains(voter)))
    }

    /// The members that have the hash of most voters, if there is such a hash.
    #[must_use]
    pub fn right(&self) -> Option<&[u64]> {
        let votes = |group: &[u64]| self.voters.iter().filter(|id| group.contains(id)).count();
        self.groups().find(|group| votes(group) > self.voters.len() / 2)
    }

    /// The members that have another hash than most voters.
    #[must_use]
    pub fn wrong(&self) -> Vec<u64> {
        let Some(right) = self.right() else { return Vec::new() };
        self.groups().flatten().copied().filter(|id| !right.contains(id)).collect()
    }
}

/// The fix for a member that has other keys than a majority. Its files are kept, because a damaged leader
/// can win a majority with its snapshots.
#[must_use]
pub fn replacement(id: &str) -> String {
    format!(
        "Stop member {id}, remove it with `etcdctl member remove {id}`, move its data directory \
         aside, and add it again with an empty one; with Kelson, `kelson recover --rejoin` does \
         the last two steps. Keep the old directory until you have compared the keys: the \
         majority can be wrong if its members have received a snapshot from a damaged leader."
    )
}

/// The fix for members that were restored differently.
pub const RESTORE_AGAIN: &str = "Restore all members again, from the same snapshot or recovery point and with the same \
                                 flags, or replace the member that differs with `kelson recover --rejoin`.";

/// The fix for members with different keys, of which none has a majority.
pub const UNDECIDED: &str = "Remove no member and delete no data. Save a snapshot of each member, and compare \
                             their keys to find the sound one. Copy the directory of a stopped member before \
                             you start it, because the leader may replace its keys.";

#[cfg(test)]
mod tests {
    use super::*;

    /// A letter is the hash of a member, and `-` is silence. The members behind `|` are learners.
    fn wrong(answers: &str) -> Vec<u64> {
        let voters = answers.find('|').unwrap_or(answers.len()) as u64;
        let mut tally = Tally::new((0..voters).collect());
        let hashes = (0..).zip(answers.chars().filter(|hash| *hash != '|'));
        hashes.filter(|(_, hash)| *hash != '-').for_each(|(id, hash)| tally.add(id, hash));
        tally.wrong()
    }

    #[test]
    fn only_a_majority_of_the_voters_finds_a_member_wrong() {
        for none in ["a", "aaa", "ab", "ab-", "abc", "aabb", "abb--", "aabb-", "ab-|bb", "-|ab"] {
            assert_eq!(wrong(none), [0_u64; 0], "{none}");
        }
        assert_eq!(wrong("aab"), [2]);
        assert_eq!(wrong("abb"), [0]);
        assert_eq!(wrong("abbb-"), [0]);
        assert_eq!(wrong("abbbc"), [0, 4]);
        assert_eq!(wrong("a|bb"), [1, 2]);
    }
}
