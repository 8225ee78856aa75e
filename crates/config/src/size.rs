//! A number of bytes with a unit, such as `512MiB`.

use std::fmt;

use super::invalid::InvalidValue;
use super::value::{FlagValue, ValueKind, parse_integer};

const UNITS: [(&str, u32); 5] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10), ("", 0)];

/// A number of bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

impl FlagValue for ByteSize {
    const KIND: ValueKind = ValueKind::Text;

    fn parse(text: &str) -> Result<Self, InvalidValue> {
        let parse = || {
            let (number, shift) =
                UNITS.iter().find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, *shift)))?;
            let bytes = parse_integer(number)?.checked_mul(1 << shift)?;
            u64::try_from(bytes).ok().filter(|bytes| i64::try_from(*bytes).is_ok()).map(Self)
        };
        parse().ok_or_else(|| "it takes a size, such as 512MiB or 4GiB".into())
    }

    fn show(&self) -> String {
        self.to_string()
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fits = |shift: u32| self.0 != 0 && self.0.trailing_zeros() >= shift;
        let (unit, shift) = UNITS.into_iter().find(|(_, shift)| fits(*shift)).unwrap_or_default();
        write!(f, "{}{unit}", self.0 >> shift)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_units() {
        for (text, bytes) in [("0", 0), ("4GiB", 4 << 30), ("1536KiB", 3 << 19), ("1000", 1000)] {
            assert_eq!(ByteSize::parse(text), Ok(ByteSize(bytes)), "{text}");
            assert_eq!(ByteSize(bytes).show(), text);
        }
        for bad in ["", "GiB", "-1", "4GB", "4 GiB", "1.5GiB", "9999999TiB"] {
            assert!(ByteSize::parse(bad).is_err(), "{bad}");
        }
    }
}
