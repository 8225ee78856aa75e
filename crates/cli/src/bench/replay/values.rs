//! Generates values that compress about as well as Kubernetes objects. Each value consists of text
//! fragments: some are the same in all objects of a kind, some are shared among sibling objects,
//! and a few change with each update. A value depends only on its kind, number and version, so a
//! reader can verify it.

/// Length of a fragment. Unit: bytes.
const FRAGMENT: usize = 32;
/// Number of objects that are siblings, like the pods of a deployment.
pub(super) const SIBLINGS: u64 = 15;
/// Number of fragments that objects choose from, as nodes do among images.
const POOL: u64 = 320;

/// How many fragments an object has, and how many of them have which origin. All others repeat the
/// common ones.
#[derive(Clone, Copy)]
pub(super) struct Shape {
    fragments: usize,
    common: usize,
    pooled: usize,
    of_siblings: usize,
    own: usize,
    changing: usize,
}

const fn shape(
    fragments: usize,
    [common, pooled, of_siblings, own, changing]: [usize; 5],
) -> Shape {
    Shape { fragments, common, pooled, of_siblings, own, changing }
}

pub(super) const POD: Shape = shape(320, [50, 0, 52, 2, 10]);
pub(super) const NODE: Shape = shape(320, [50, 98, 0, 9, 2]);
pub(super) const LEASE: Shape = shape(27, [16, 0, 0, 6, 2]);
pub(super) const EVENT: Shape = shape(32, [18, 0, 0, 4, 1]);
pub(super) const OTHER: Shape = shape(64, [10, 0, 0, 10, 1]);

/// Makes the values of one kind.
pub(super) struct Values {
    shape: Shape,
    seed: u64,
    /// The common fragments and their repetitions; `None` if all bytes are random.
    template: Option<Vec<u8>>,
}

impl Values {
    /// `seed` tells the kinds apart.
    pub(super) fn new(shape: Shape, seed: u64, is_random: bool) -> Values {
        let mut template = vec![0; shape.fragments * FRAGMENT];
        let repeated = |at: usize| mix([seed, at as u64]) as usize % shape.common;
        for (at, fragment) in template.chunks_mut(FRAGMENT).enumerate() {
            let number = if at < shape.common { at } else { repeated(at) };
            fill_text(fragment, mix([seed, 0, number as u64]));
        }
        Values { shape, seed, template: (!is_random).then_some(template) }
    }

    pub(super) fn len(&self) -> usize {
        self.shape.fragments * FRAGMENT
    }

    pub(super) fn make(&self, object: u64, version: i64) -> Vec<u8> {
        let seed = self.seed;
        let version = version.cast_unsigned();
        let Some(mut value) = self.template.clone() else {
            let mut value = vec![0; self.len()];
            fill(&mut value, mix([seed, object, version]), u64::MAX);
            return value;
        };
        let Shape { pooled, of_siblings, own, changing, .. } = self.shape;
        let pooled = (0..pooled as u64).map(|at| mix([seed, 1, mix([object, at]) % POOL]));
        let of_siblings = (0..of_siblings as u64).map(|at| mix([seed, 2, object / SIBLINGS, at]));
        let own = (0..own as u64).map(|at| mix([seed, 3, object, at]));
        let changing = (0..changing as u64).map(|at| mix([seed, 4, object, version, at]));
        let seeds = changing.chain(own).chain(of_siblings).chain(pooled);
        value
            .chunks_mut(FRAGMENT)
            .rev()
            .zip(seeds)
            .for_each(|(fragment, seed)| fill_text(fragment, seed));
        value
    }
}

/// A number that depends on all of these, and looks random. Source of the constants: SplitMix64.
pub(super) fn mix<const N: usize>(numbers: [u64; N]) -> u64 {
    numbers.into_iter().fold(0, |sum: u64, number| {
        let mixed = (sum ^ number).wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    })
}

fn fill_text(fragment: &mut [u8], seed: u64) {
    fill(fragment, seed, 0x7f7f_7f7f_7f7f_7f7f);
}

fn fill(bytes: &mut [u8], seed: u64, mask: u64) {
    for (at, word) in (0..).zip(bytes.chunks_mut(8)) {
        word.copy_from_slice(&(mix([seed.wrapping_add(at)]) & mask).to_le_bytes());
    }
}

#[cfg(test)]
mod tests {
    use zstd::bulk::Compressor;

    use super::*;

    /// The share of its bytes that a value keeps: alone, with a dictionary of 32 KiB, beside the
    /// object before it, and beside its former version.
    fn compression(values: &Values) -> [f64; 4] {
        let samples: Vec<_> = (0..450).map(|object| values.make(object, 1)).collect();
        let learned = zstd::dict::from_samples(&samples, 32 << 10).expect("there are enough");
        let share = |dictionary: &dyn Fn(u64) -> Vec<u8>| {
            let compressed = (450..900).map(|object| {
                let mut compressor =
                    Compressor::with_dictionary(1, &dictionary(object)).expect("valid");
                compressor.compress(&values.make(object, 2)).expect("it packs").len()
            });
            compressed.sum::<usize>() as f64 / (450 * values.len()) as f64
        };
        // The figures of real pods are those of one deployment.
        let neighbor = |object| if object % SIBLINGS == 0 { object + 1 } else { object - 1 };
        [
            share(&|_| Vec::new()),
            share(&|_| learned.clone()),
            share(&|object| values.make(neighbor(object), 1)),
            share(&|object| values.make(object, 1)),
        ]
    }

    mod nightly {
        use super::*;

        /// The real figures are mean bytes of what Kubernetes 1.37.3 has stored, raw and then as above.
        #[test]
        fn values_compress_as_real_ones_within_a_fifth() {
            let mut missed = Vec::new();
            for (name, shape, raw, real) in [
                ("pod", POD, 7096.0, [2698.0, 1400.0, 291.0, 233.0].as_slice()),
                ("node", NODE, 7709.0, &[3336.0, 513.0, 1839.0, 64.0]),
                ("lease", LEASE, 319.0, &[269.0, 101.0, 89.0, 35.0]),
                ("event", EVENT, 634.0, &[442.0, 117.0, 132.0, 28.0]),
                // The replay does not update these.
                ("replica set", OTHER, 6002.0, &[2104.0, 1094.0, 1156.0]),
            ] {
                let made = compression(&Values::new(shape, 1, false));
                let ratios: Vec<f64> =
                    made.iter().zip(real).map(|(it, real)| it * raw / real).collect();
                if !ratios.iter().all(|ratio| (0.8..=1.2).contains(ratio)) {
                    missed.push(format!("{name}: {ratios:.2?}"));
                }
            }
            assert!(missed.is_empty(), "{missed:#?}");
            assert!(compression(&Values::new(POD, 1, true)).iter().all(|share| *share >= 1.0));
        }
    }
}
