//! These sorts keep the build short, and are for code outside the request path. The standard library
//! compiles its stable sort once for each closure, and for each iterator that is collected into a `BTreeMap`.

use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Stable sorts that share one copy of the algorithm.
pub trait OrderBy<T> {
    /// As `sort_by`.
    fn order_by(&mut self, compare: impl Fn(&T, &T) -> Ordering);

    /// As `sort_by_cached_key`.
    fn order_by_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);
}

impl<T> OrderBy<T> for [T] {
    fn order_by(&mut self, compare: impl Fn(&T, &T) -> Ordering) {
        let swaps = swaps(self.len(), &|one, other| compare(&self[one], &self[other]));
        swaps.into_iter().enumerate().for_each(|(to, from)| self.swap(to, from));
    }

    fn order_by_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K) {
        let keys = Vec::from_iter(self.iter().map(key));
        let swaps = swaps(self.len(), &|one, other| keys[one].cmp(&keys[other]));
        swaps.into_iter().enumerate().for_each(|(to, from)| self.swap(to, from));
    }
}

/// For each position in turn, the one to swap it with.
#[inline(never)]
fn swaps(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<usize> {
    let mut from = Vec::from_iter(0..len);
    from.sort_by(|one, other| compare(*one, *other));
    for to in 0..len {
        // An item before `to` was swapped away already.
        while from[to] < to {
            from[to] = from[from[to]];
        }
    }
    from
}

/// Collects pairs by inserting them.
pub trait IntoMap<K: Ord, V>: IntoIterator<Item = (K, V)> + Sized {
    /// As `collect`: of equal keys, the last value stays.
    fn into_map(self) -> BTreeMap<K, V> {
        let mut map = BTreeMap::new();
        map.extend(self);
        map
    }
}

impl<K: Ord, V, I: IntoIterator<Item = (K, V)>> IntoMap<K, V> for I {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_short_list_is_ordered_as_by_the_standard_library() {
        for (len, digits) in (0..7).flat_map(|len| (0..4_u32.pow(len)).map(move |it| (len, it))) {
            let items = Vec::from_iter((0..len).map(|at| (digits >> (2 * at) & 3, at)));
            let [mut wanted, mut compared, mut keyed] = [(); 3].map(|()| items.clone());
            wanted.sort_by_key(|item| item.0);
            compared.order_by(|one, other| one.0.cmp(&other.0));
            keyed.order_by_key(|item| item.0);
            assert_eq!((&compared, &keyed), (&wanted, &wanted));
            assert_eq!(items.clone().into_map(), BTreeMap::from_iter(items));
        }
    }
}
