//! Runs the steps of a tier, and prints the result and the seconds of each.

use std::time::Instant;

/// A name, and what it does.
pub(crate) type Step<'a> = (&'static str, &'a dyn Fn() -> Result<(), String>);

/// The steps that `names` select; without names, all.
pub(crate) fn chosen<'a>(steps: &[Step<'a>], names: &[String]) -> Result<Vec<Step<'a>>, String> {
    let names = Vec::from_iter(names.iter().map(String::as_str));
    let known: Vec<&str> = steps.iter().map(|(name, _)| *name).collect();
    if let Some(stray) = names.iter().find(|name| !known.contains(name)) {
        return Err(format!("there is no step {stray:?}, only {}", known.join(", ")));
    }
    let is_chosen = |(name, _): &&Step| names.is_empty() || names.contains(name);
    Ok(steps.iter().filter(is_chosen).copied().collect())
}

/// Runs the steps in order. After each one, `goes_on` gets whether it has passed, and the table so far.
pub(crate) fn run(
    steps: &[Step],
    mut goes_on: impl FnMut(bool, &str) -> bool,
) -> Result<(), String> {
    let mut table = String::new();
    let mut failed = Vec::new();
    for (name, step) in steps {
        println!("== {name}");
        let start = Instant::now();
        let has_passed = step().inspect_err(|error| println!("{name}: {error}")).is_ok();
        let result = if has_passed { "ok" } else { "FAILED" };
        table += &format!("{result:6} {name:16} {:5} s\n", start.elapsed().as_secs());
        if !has_passed {
            failed.push(*name);
        }
        if !goes_on(has_passed, &table) {
            break;
        }
    }
    print!("\n{table}");
    if failed.is_empty() { Ok(()) } else { Err(format!("failed: {}", failed.join(", "))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEPS: [Step; 3] =
        [("one", &|| Ok(())), ("two", &|| Err("broken".to_owned())), ("three", &|| Ok(()))];

    #[test]
    fn a_failed_step_fails_the_tier_whether_it_goes_on_or_not() {
        for (stops, wanted) in [(true, "one two"), (false, "one two three")] {
            let mut ran = Vec::new();
            let outcome = run(&STEPS, |has_passed, table| {
                ran.extend(table.split_whitespace().nth_back(2).map(str::to_owned));
                has_passed || !stops
            });
            assert_eq!((outcome, ran.join(" ")), (Err("failed: two".to_owned()), wanted.into()));
        }
    }

    #[test]
    fn an_unknown_name_is_refused() {
        let names = |name: &str| chosen(&STEPS, &[name.to_owned()]).map(|steps| steps[0].0);
        assert_eq!(names("three"), Ok("three"));
        assert_eq!(names("four"), Err("there is no step \"four\", only one, two, three".into()));
    }
}
