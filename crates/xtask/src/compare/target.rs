//! What a row of a table should show.

#[derive(Clone, Copy)]
pub(super) enum Target {
    /// Bounds of the ratio of Kelson to etcd.
    AtMost(f64),
    AtLeast(f64),
    None,
}

impl Target {
    /// The target in words, and whether it is met. A figure that is no number misses it.
    pub(super) fn check(self, ratio: f64) -> Option<(String, &'static str)> {
        let (text, is_met) = match self {
            Target::AtMost(most) => (format!("at most {most}"), ratio <= most),
            Target::AtLeast(least) => (format!("at least {least}"), ratio >= least),
            Target::None => return None,
        };
        Some((text, if is_met { "met" } else { "missed" }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_target_bounds_the_ratio() {
        let targets = [Target::AtMost(2.0), Target::AtLeast(2.0)];
        let verdicts = |ratio| targets.map(|it| it.check(ratio).expect("a target").1);
        assert_eq!(verdicts(1.0), ["met", "missed"]);
        assert_eq!(verdicts(3.0), ["missed", "met"]);
        assert_eq!(verdicts(f64::NAN), ["missed"; 2]);
    }
}
