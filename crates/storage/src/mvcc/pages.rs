//! A list that is split into pages, so that an insertion in the middle moves the items of one page
//! instead of half of the list. An index of 50 million keys has 300,000 blocks, and every split of
//! a block inserts into the list of blocks.

use std::cmp::Ordering;
use std::ops::{Index, IndexMut};

/// Maximum number of items in a page. One page holds all blocks of an index with up to about
/// 200,000 keys.
const PAGE_MAX: usize = if cfg!(test) { 8 } else { 1024 };

/// A list of items that are addressed by their position, as in a `Vec`. No page is empty.
pub(super) struct Pages<T> {
    pages: Vec<Vec<T>>,
    /// For each page, the total number of items in that page and all earlier pages.
    ends: Vec<usize>,
}

impl<T> Default for Pages<T> {
    fn default() -> Self {
        Self { pages: Vec::new(), ends: Vec::new() }
    }
}

impl<T> Pages<T> {
    pub(super) fn len(&self) -> usize {
        self.ends.last().copied().unwrap_or(0)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Number of the first item of a page.
    fn first_of(&self, page: usize) -> usize {
        page.checked_sub(1).map_or(0, |before| self.ends[before])
    }

    /// Returns the page that holds an item, and the item's offset in that page. If `number` is
    /// beyond the last item, the returned page does not exist.
    fn locate(&self, number: usize) -> (usize, usize) {
        let page = self.ends.partition_point(|end| *end <= number);
        (page, number - self.first_of(page))
    }

    pub(super) fn get(&self, number: usize) -> Option<&T> {
        let (page, at) = self.locate(number);
        Some(&self.pages.get(page)?[at])
    }

    pub(super) fn get_mut(&mut self, number: usize) -> Option<&mut T> {
        let (page, at) = self.locate(number);
        Some(&mut self.pages.get_mut(page)?[at])
    }

    pub(super) fn last(&self) -> Option<&T> {
        self.pages.last()?.last()
    }

    /// Iterates over the items from position `number` to the end.
    pub(super) fn iter_from(&self, number: usize) -> impl Iterator<Item = &T> {
        let (page, at) = self.locate(number);
        let first = self.pages.get(page).map_or(&[][..], |page| &page[at..]);
        first.iter().chain(self.pages.iter().skip(page + 1).flatten())
    }

    /// Inserts an item at position `number`, which must not be greater than the length.
    pub(super) fn insert(&mut self, number: usize, item: T) {
        if self.is_empty() {
            self.pages.push(Vec::new());
            self.ends.push(0);
        }
        let page = self.locate(number).0.min(self.pages.len() - 1);
        let first = self.first_of(page);
        self.pages[page].insert(number - first, item);
        self.ends[page..].iter_mut().for_each(|end| *end += 1);
        if self.pages[page].len() > PAGE_MAX {
            let upper = self.pages[page].split_off(PAGE_MAX / 2);
            self.pages[page].shrink_to_fit();
            self.pages.insert(page + 1, upper);
            self.ends.insert(page, first + PAGE_MAX / 2);
        }
    }

    pub(super) fn remove(&mut self, number: usize) -> T {
        let (page, at) = self.locate(number);
        let item = self.pages[page].remove(at);
        self.ends[page..].iter_mut().for_each(|end| *end -= 1);
        if self.pages[page].is_empty() {
            self.pages.remove(page);
            self.ends.remove(page);
        }
        item
    }

    /// Binary search in a sorted list, with the result of `slice::binary_search_by`.
    pub(super) fn search(&self, compare: impl Fn(&T) -> Ordering) -> Result<usize, usize> {
        let Some(later) = self.pages.get(1..) else { return Err(0) };
        let page = match search(later, |page| compare(&page[0])) {
            Ok(before) => return Ok(self.ends[before]),
            Err(page) => page,
        };
        let first = self.first_of(page);
        search(&self.pages[page], compare).map(|at| first + at).map_err(|at| first + at)
    }
}

impl<T> Index<usize> for Pages<T> {
    type Output = T;

    fn index(&self, number: usize) -> &T {
        self.get(number).expect("the number is below the length")
    }
}

impl<T> IndexMut<usize> for Pages<T> {
    fn index_mut(&mut self, number: usize) -> &mut T {
        self.get_mut(number).expect("the number is below the length")
    }
}

/// A binary search that uses branches. Each step reads memory that is seldom in the CPU cache. A
/// branch lets the processor prefetch along the predicted path, which the branchless search of the
/// standard library does not allow.
pub(super) fn search<T>(list: &[T], compare: impl Fn(&T) -> Ordering) -> Result<usize, usize> {
    let mut low = 0;
    let mut high = list.len();
    while low < high {
        let middle = low.midpoint(high);
        match compare(&list[middle]) {
            Ordering::Less => low = middle + 1,
            Ordering::Equal => return Ok(middle),
            Ordering::Greater => high = middle,
        }
    }
    Err(low)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_behave_as_one_list() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut pages = Pages::<u32>::default();
        let mut model = Vec::new();
        for step in 0..6000 {
            let item = random.u32(..400);
            let found = model.binary_search(&item);
            assert_eq!(pages.search(|other| other.cmp(&item)), found);
            match found {
                Err(at) if step / 1500 % 2 == 0 => {
                    pages.insert(at, item);
                    model.insert(at, item);
                }
                Ok(at) if step / 1500 % 2 == 1 => assert_eq!(pages.remove(at), model.remove(at)),
                _ => {}
            }
            let at = random.usize(..=model.len());
            assert_eq!((pages.len(), pages.last()), (model.len(), model.last()));
            assert_eq!(pages.get(at), model.get(at));
            assert!(pages.iter_from(at).eq(&model[at..]));
            assert!(pages.pages.iter().all(|page| (1..=PAGE_MAX).contains(&page.len())));
        }
    }
}
