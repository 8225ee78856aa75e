//! Tracks what a run had requested and what had been acknowledged at a position of its trace, and
//! checks what a member finds after a crash there against it.

use crate::trace::Call;

/// What was requested and what was acknowledged so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Promise {
    /// Newest operation that was proposed.
    pub proposed: u64,
    /// All operations up to this one were acknowledged.
    pub told: u64,
    /// The first and last operation of a state whose installation has begun. A member must have all
    /// of them or none.
    pub jump: Option<(u64, u64)>,
    /// Newest term in which a vote was requested.
    pub vote: u64,
    /// Newest term whose vote is known to be on disk.
    pub voted: u64,
    /// Number of entries that were appended and whose truncation is not yet known to be on disk.
    pub strangers: u64,
    /// Newest index up to which a purge was requested.
    pub purge: u64,
    /// Newest index up to which a purge is known to be on disk.
    pub purged: u64,
}

/// What a member found when it started after a crash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// The last operation in its log or state.
    pub last: u64,
    /// The term of its newest vote.
    pub vote: u64,
    /// The index up to which its log is purged.
    pub purged: u64,
    /// Number of entries after the last operation that should be truncated.
    pub strangers: u64,
}

impl Promise {
    /// Updates the promises with the next call of the trace.
    ///
    /// # Errors
    /// The call is a mark that no run writes.
    pub fn see(&mut self, call: &Call) -> Result<(), String> {
        let Call::Mark(text) = call else { return Ok(()) };
        let unknown = || format!("the trace has a mark {text:?}");
        let mut words = text.split(' ');
        let word = words.next().unwrap_or_default();
        let numbers: Result<Vec<u64>, _> = words.map(str::parse).collect();
        match (word, numbers.map_err(|_| unknown())?.as_slice()) {
            // A new proposal means that the earlier installation is over, so that its state needs
            // no special check.
            ("propose", [to]) => (self.proposed, self.jump) = (*to, None),
            ("told", [to]) => self.told = *to,
            ("install", [from, to]) => {
                self.proposed = *to;
                self.purge = *to;
                self.jump = Some((*from, *to));
            }
            ("vote", [term]) => self.vote = *term,
            ("voted", [term]) => self.voted = *term,
            ("strangers", [count]) => self.strangers = *count,
            ("purge", [upto]) => self.purge = *upto,
            ("purged", [upto]) => self.purged = *upto,
            ("step" | "calls", [_]) | ("opened", []) => {}
            _ => return Err(unknown()),
        }
        Ok(())
    }

    /// Checks what a member found.
    ///
    /// # Errors
    /// The member lost something that was acknowledged, or has something that was never requested.
    pub fn check(&self, found: &Found) -> Result<(), String> {
        let Found { last, vote, purged, strangers } = *found;
        if last < self.told {
            return Err(format!(
                "operation {} was acknowledged, the last found is {last}",
                self.told
            ));
        }
        if last > self.proposed {
            return Err(format!(
                "operation {last} is there, the last proposed is {}",
                self.proposed
            ));
        }
        if let Some((from, to)) = self.jump.filter(|(from, to)| (*from..*to).contains(&last)) {
            return Err(format!(
                "of the received state {from} to {to} a part is there, up to {last}"
            ));
        }
        if !(self.voted..=self.vote).contains(&vote) {
            let voted = self.voted;
            let asked = self.vote;
            return Err(format!("the vote is {vote}, {voted} was given and {asked} asked for"));
        }
        if !(self.purged..=self.purge).contains(&purged) {
            let upto = self.purged;
            let asked = self.purge;
            return Err(format!(
                "the log begins after {purged}; purged to {upto}, asked to {asked}"
            ));
        }
        if strangers > self.strangers {
            return Err(format!("{strangers} entries are back that were cut off"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn promise(marks: &[&str]) -> Promise {
        let mut promise = Promise::default();
        let see = |mark: &&str| promise.see(&Call::Mark((*mark).to_owned())).expect("known");
        marks.iter().for_each(see);
        promise
    }

    #[test]
    fn whatever_was_promised_must_be_found_and_no_more() {
        let promise =
            promise(&["vote 2", "voted 2", "propose 5", "told 3", "purge 2", "purged 2", "vote 3"]);
        let good = Found { last: 4, vote: 2, purged: 2, strangers: 0 };
        assert_eq!(promise.check(&good), Ok(()));
        for bad in [
            Found { last: 2, ..good.clone() },
            Found { last: 6, ..good.clone() },
            Found { vote: 1, ..good.clone() },
            Found { vote: 4, ..good.clone() },
            Found { purged: 1, ..good.clone() },
            Found { purged: 3, ..good.clone() },
            Found { strangers: 1, ..good },
        ] {
            assert!(promise.check(&bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_received_state_is_there_wholly_or_not_at_all() {
        let promise = promise(&["propose 5", "told 5", "install 6 9"]);
        let found = |last| Found { last, ..Found::default() };
        let verdicts: Vec<_> = (4..11).map(|last| promise.check(&found(last)).is_ok()).collect();
        assert_eq!(verdicts, [false, true, false, false, false, true, false]);
    }

    #[test]
    fn a_mark_that_no_run_makes_is_refused() {
        for mark in ["", "told", "told x", "purged 1 2", "hello 1"] {
            assert!(Promise::default().see(&Call::Mark(mark.into())).is_err(), "{mark:?}");
        }
    }
}
