//! What a row of a table should show.

#[derive(Clone, Copy)]
pub(super) enum Target {
    /// Bounds of the ratio of Kelson to etcd.
    AtMost(f64),
    AtLeast(f64),
    /// A bound of Kelson's own figure.
    KelsonAtMost(f64),
    None,
}

impl Target {
    /// The target in words, and whether it is met. A figure that is no number misses it.
    pub(super) fn check(self, ratio: f64, kelson: f64) -> Option<(String, &'static str)> {
        let (text, is_met) = match self {
            Target::AtMost(most) => (format!("at most {most}"), ratio <= most),
            Target::AtLeast(least) => (format!("at least {least}"), ratio >= least),
            Target::KelsonAtMost(most) => (format!("Kelson at most {most}"), kelson <= most),
            Target::None => return None,
        };
        Some((text, if is_met { "met" } else { "missed" }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_target_bounds_its_own_figure() {
        let targets = [Target::AtMost(2.0), Target::AtLeast(2.0), Target::KelsonAtMost(2.0)];
        let verdicts = |ratio, own| targets.map(|it| it.check(ratio, own).expect("a target").1);
        assert_eq!(verdicts(1.0, 3.0), ["met", "missed", "missed"]);
        assert_eq!(verdicts(3.0, 1.0), ["missed", "met", "met"]);
        assert_eq!(verdicts(f64::NAN, f64::NAN), ["missed"; 3]);
    }
}
