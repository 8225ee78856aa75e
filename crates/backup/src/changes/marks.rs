//! Remembers when which revision was the newest one, until it is saved.

use kelson_storage::Reader;

use super::block::Mark;
use crate::utc::UtcTime;

/// Most marks that are kept while they cannot be saved. Beyond it, every second one goes.
const MARKS_MAX: usize = 8192;

/// Times and revisions, by ascending revision.
#[derive(Default)]
pub struct Marks(Vec<Mark>);

impl Marks {
    /// Notes the newest revision.
    pub fn note(&mut self, reader: &Reader) {
        // The time comes first, so that the revision has all that was acknowledged before it.
        let time = UtcTime::now().seconds();
        self.add(Mark { time, revision: reader.revision() });
    }

    fn add(&mut self, mark: Mark) {
        // The first and the last time of a revision are enough.
        if let [.., before, last] = &mut self.0[..]
            && before.revision == mark.revision
            && last.revision == mark.revision
        {
            last.time = mark.time;
            return;
        }
        if self.0.len() >= MARKS_MAX {
            let mut index = 0;
            self.0.retain(|_| {
                index += 1;
                index % 2 == 1
            });
        }
        self.0.push(mark);
    }

    /// The marks that are not saved yet.
    pub fn all(&self) -> Vec<Mark> {
        self.0.clone()
    }

    /// Forgets what is saved, except the last time of the last revision: the next change may be late.
    pub fn saved(&mut self, revision: i64) {
        let later = self.0.partition_point(|mark| mark.revision <= revision);
        self.0.drain(..later.saturating_sub(1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marks(pairs: &[(u64, i64)]) -> Marks {
        let mut marks = Marks::default();
        pairs.iter().for_each(|&(time, revision)| marks.add(Mark { time, revision }));
        marks
    }

    fn pairs(marks: &Marks) -> Vec<(u64, i64)> {
        marks.0.iter().map(|mark| (mark.time, mark.revision)).collect()
    }

    #[test]
    fn a_quiet_time_has_a_beginning_and_an_end() {
        let mut marks = marks(&[(1, 5), (2, 5), (3, 5), (4, 5), (5, 6), (6, 9)]);
        assert_eq!(pairs(&marks), [(1, 5), (4, 5), (5, 6), (6, 9)]);
        marks.saved(6);
        assert_eq!(pairs(&marks), [(5, 6), (6, 9)]);
        marks.saved(9);
        assert_eq!(pairs(&marks), [(6, 9)]);
    }

    #[test]
    fn there_are_never_too_many() {
        let many: Vec<(u64, i64)> = (1..50_000_i64).map(|at| (at.cast_unsigned(), at)).collect();
        let marks = marks(&many);
        assert!(marks.0.len() <= MARKS_MAX && marks.0.is_sorted_by_key(|mark| mark.revision));
        assert_eq!(marks.0.last().map(|mark| mark.revision), Some(49_999));
    }
}
