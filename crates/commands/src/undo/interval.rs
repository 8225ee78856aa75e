//! Finds the revisions of an interval, and the snapshots of a source that have them.

use std::error::Error;
use std::ops::RangeInclusive;

use super::args::Bound;
use super::chapters::{Chapter, Chapters};
use super::sources::Source;
use crate::restore::Index;
use crate::restore::live::Live;

/// The values of `--since` and `--until`.
#[derive(Clone, Copy)]
pub(super) struct Interval {
    pub(super) since: Bound,
    pub(super) until: Option<Bound>,
}

impl Interval {
    /// Deletions have no times of their own, so each one that may lie within the interval counts. The end is
    /// `i64::MAX` if the interval goes on after the index.
    fn revisions(self, index: &Index) -> Result<RangeInclusive<i64>, String> {
        let has_time =
            [Some(self.since), self.until].iter().any(|it| matches!(it, Some(Bound::Time(_))));
        if has_time && index.clock.time_of(index.last).is_none() {
            return Err(
                "no object in the source has a timestamp: give revisions to --since and --until"
                    .to_owned(),
            );
        }
        let since = match self.since {
            Bound::Revision(revision) => revision,
            Bound::Time(time) => index.clock.first_since(time),
        };
        let until = match self.until {
            Some(Bound::Revision(revision)) => revision,
            Some(Bound::Time(time)) => index.clock.around(time).1.map_or(i64::MAX, |next| next - 1),
            None => i64::MAX,
        };
        Ok(since..=until)
    }

    /// Returns one chapter with the whole interval, and the revisions of the interval. `key` is as for
    /// [`Chapters::next`].
    pub(super) fn find(
        self,
        live: &Live<'_>,
        chapters: &mut Chapters<'_>,
        key: Option<&[u8]>,
    ) -> Result<(Chapter, RangeInclusive<i64>), Box<dyn Error>> {
        let is_reversed = match (self.since, self.until) {
            (Bound::Revision(since), Some(Bound::Revision(until))) => until < since,
            (Bound::Time(since), Some(Bound::Time(until))) => until < since,
            _ => false,
        };
        if is_reversed {
            return Err("--until is before --since".into());
        }
        // The newest first.
        let mut parts: Vec<Chapter> = Vec::new();
        let mut known = None;
        while let Some(chapter) = chapters.next(live, key)? {
            let index = &chapter.index;
            let revisions = self.revisions(index)?;
            let goes_on = *revisions.end() > index.last;
            if goes_on && chapter.ends_in_gap {
                break;
            }
            if goes_on && self.until.is_some() && matches!(chapters.source, Source::File(_)) {
                return Err(format!(
                    "the snapshot ends at revision {}, before the interval does. To restore \
                     objects that were deleted after the snapshot, name the objects or their \
                     namespace",
                    index.last
                )
                .into());
            }
            let is_complete = *revisions.start() > index.first || index.first == 1;
            known = Some((chapter.beginning(), index.first));
            if is_complete || *revisions.end() > index.first {
                parts.push(chapter);
            }
            if is_complete {
                let mut whole = parts.pop().ok_or("no snapshot contains the interval")?;
                if !parts.is_empty() {
                    parts.into_iter().rev().for_each(|later| whole.history.append(later.history));
                    whole.index = Index::read(&whole.history)?;
                }
                let revisions = self.revisions(&whole.index)?;
                let until = whole.index.last.min(*revisions.end());
                return Ok((whole, (*revisions.start()).max(1)..=until));
            }
        }
        chapters.refuse_plain_keys()?;
        let (beginning, first) = known.unwrap_or_default();
        Err(format!(
            "the interval is not complete in {}, which is compacted up to {beginning}. Name an older snapshot or a \
             repository with --from. To restore only the later deletions, give --since {}",
            chapters.source.name(),
            first + 1
        )
        .into())
    }
}
