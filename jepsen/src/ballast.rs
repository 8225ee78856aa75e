//! Gives values the sizes of Kubernetes' objects on their way to the members, and takes that off again.
//! The ballast follows from the value, so a read shows any damage to it. It begins with a zero, so
//! values keep their order.

use std::sync::atomic::{AtomicBool, Ordering};

use kelson_random::Rng;

/// A process makes one run, and the code that encodes calls knows nothing of it.
static IS_ON: AtomicBool = AtomicBool::new(false);

/// Each chunk has eight random bytes, so that the ballast compresses about as real objects do.
const CHUNK: &[u8] = b" is the part of an object that repeats;";

pub(crate) fn switch_on() {
    IS_ON.store(true, Ordering::Relaxed);
}

/// What is sent for a value.
pub(crate) fn add(mut value: Vec<u8>) -> Vec<u8> {
    if IS_ON.load(Ordering::Relaxed) {
        value.extend(of(&value));
    }
    value
}

/// The value in what was received. Ballast that is not whole stays, and the checks find that value unknown.
pub(crate) fn remove(bytes: &[u8]) -> &[u8] {
    let Some(at) = bytes.iter().position(|byte| *byte == 0) else { return bytes };
    let (value, ballast) = bytes.split_at(at);
    if ballast == of(value) { value } else { bytes }
}

fn of(value: &[u8]) -> Vec<u8> {
    let seed = value.iter().fold(0, |seed, byte| Rng::fork(seed, (*byte).into()).draw());
    let mut random = Rng::fork(seed, 0);
    let len = match random.below(256) {
        _ if value.is_empty() => 0,
        0 => 128 << 10,
        1..128 => 7100,
        128..192 => 900,
        _ => 0,
    };
    let mut ballast = vec![0];
    while ballast.len() < len {
        ballast.extend(random.draw().to_le_bytes());
        ballast.extend(CHUNK);
    }
    ballast.truncate(len);
    ballast
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn only_whole_ballast_comes_off() {
        let mut sizes = BTreeSet::new();
        for number in 0..1000 {
            let value = number.to_string().into_bytes();
            let mut sent = [value.clone(), of(&value)].concat();
            sizes.insert(sent.len() - value.len());
            assert_eq!(remove(&sent), value);
            *sent.last_mut().expect("it has the value") ^= 1;
            assert_ne!(remove(&sent), value);
        }
        assert_eq!(Vec::from_iter(sizes), [0, 900, 7100, 128 << 10]);
    }
}
