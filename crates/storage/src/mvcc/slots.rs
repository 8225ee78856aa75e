//! Numbered slots for the lists of older revisions. The slots are allocated in chunks, because a
//! single vector would be copied whenever it doubles. With a million keys that copy takes 24 MiB,
//! just when keys are being deleted to free memory. Unlike an item of `Pages`, a slot keeps its
//! number and is found without a search.

use std::ops::{Index, IndexMut};

/// Number of slots in a chunk.
const CHUNK: usize = 4096;

/// A slab of numbered slots. Slot 0 is never allocated and stays empty.
pub(super) struct Slots<T> {
    chunks: Vec<Box<[T]>>,
    /// The highest slot number that was ever allocated.
    last: u32,
    free: Vec<u32>,
}

impl<T: Default> Default for Slots<T> {
    fn default() -> Self {
        Self { chunks: vec![empty_chunk()], last: 0, free: Vec::new() }
    }
}

fn empty_chunk<T: Default>() -> Box<[T]> {
    std::iter::repeat_with(T::default).take(CHUNK).collect()
}

impl<T: Default> Slots<T> {
    /// Allocates an empty slot and returns its number.
    pub(super) fn take(&mut self) -> u32 {
        if let Some(slot) = self.free.pop() {
            return slot;
        }
        self.last = self.last.checked_add(1).expect("fewer than 2^32 keys");
        if self.last as usize == self.chunks.len() * CHUNK {
            self.chunks.push(empty_chunk());
        }
        self.last
    }

    /// Empties a slot, so that it can be taken again.
    pub(super) fn release(&mut self, slot: u32) {
        self[slot] = T::default();
        self.free.push(slot);
    }
}

impl<T> Index<u32> for Slots<T> {
    type Output = T;

    fn index(&self, slot: u32) -> &T {
        &self.chunks[slot as usize / CHUNK][slot as usize % CHUNK]
    }
}

impl<T> IndexMut<u32> for Slots<T> {
    fn index_mut(&mut self, slot: u32) -> &mut T {
        &mut self.chunks[slot as usize / CHUNK][slot as usize % CHUNK]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_keep_their_content_and_come_back_empty() {
        let mut slots = Slots::<u32>::default();
        let count = 3 * CHUNK as u32;
        for number in 1..=count {
            assert_eq!(slots.take(), number);
            slots[number] = number;
        }
        assert!((0..=count).all(|slot| slots[slot] == slot));
        slots.release(CHUNK as u32);
        assert_eq!([slots.take(), slots[CHUNK as u32], slots.take()], [CHUNK as u32, 0, count + 1]);
    }
}
