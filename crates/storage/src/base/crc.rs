//! Joins the CRC-32C checksums of adjacent byte strings without reading the bytes again. The
//! function for this in the crate `crc32c` builds matrices for each call, and is too slow to be
//! called for each row.

/// The polynomial of CRC-32C. As in the checksum itself, the highest bit is the coefficient of x^0.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Entry `n` is x^(8 * 2^n) modulo the polynomial. Multiplying a checksum by that entry advances the
/// checksum over 2^n bytes.
const ADVANCE: [u32; u64::BITS as usize] = {
    let mut powers = [1 << (31 - 8); _];
    let mut n = 1;
    while n < powers.len() {
        powers[n] = multiply(powers[n - 1], powers[n - 1]);
        n += 1;
    }
    powers
};

const fn multiply(mut left: u32, mut right: u32) -> u32 {
    let mut product = 0;
    while left != 0 {
        product ^= right * (left >> 31);
        right = (right >> 1) ^ (POLYNOMIAL * (right & 1));
        left <<= 1;
    }
    product
}

/// Returns the checksum of two byte strings in a row, from the checksum of each and the length of
/// the second.
#[must_use]
pub fn join_checksums(first: u32, second: u32, second_len: u64) -> u32 {
    let bits = (0..u64::BITS - second_len.leading_zeros()).filter(|bit| second_len >> bit & 1 == 1);
    bits.fold(first, |advanced, bit| multiply(advanced, ADVANCE[bit as usize])) ^ second
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_checksums_equal_those_of_the_library() {
        let mut random = fastrand::Rng::with_seed(1);
        let bytes = Vec::from_iter((0..5000).map(|_| random.u8(..)));
        for at in (0..=bytes.len()).step_by(50) {
            let (first, second) = bytes.split_at(at);
            let joined =
                join_checksums(crc32c::crc32c(first), crc32c::crc32c(second), second.len() as u64);
            assert_eq!(joined, crc32c::crc32c(&bytes), "split at {at}");
        }
        for len in [1 << 20, (1 << 32) + 5, (1 << 40) - 1] {
            assert_eq!(join_checksums(7, 9, len), crc32c::crc32c_combine(7, 9, len as usize));
        }
    }
}
