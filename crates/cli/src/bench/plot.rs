//! `kelson bench plot`: draws results that `-w json` has printed.

use std::collections::BTreeMap;

use serde_json::Value;

use super::chart::{Axis, Line, Scale, svg};

/// Draws how long the calls of each run took.
///
/// # Errors
/// A line is no result.
pub(super) fn latencies(title: &str, results: &str) -> Result<String, String> {
    let mut lines = Vec::new();
    for result in parse(results)? {
        let kinds = result["kinds"].as_object().ok_or("a result without kinds of calls")?;
        for (kind, calls) in kinds {
            let name = [result["label"].as_str(), Some(kind)];
            let name: Vec<_> = name.into_iter().flatten().filter(|name| !name.is_empty()).collect();
            lines.push(Line { name: name.join(" "), points: distribution(calls) });
        }
    }
    let x = Axis { title: "share of the calls".to_owned(), scale: Scale::Share };
    let y = Axis { title: "took at most, ms".to_owned(), scale: Scale::Log };
    Ok(svg(title, &x, &y, &lines))
}

/// Each duration with the share of the calls that took less. The slowest ones have no place on the
/// axis: they would be at 100 %.
fn distribution(calls: &Value) -> Vec<(f64, f64)> {
    let bucket = |bucket: &Value| Some((bucket[0].as_f64()?, bucket[1].as_f64()?));
    let buckets = calls["histogram_ms"].as_array().into_iter().flatten().filter_map(bucket);
    let count = calls["count"].as_f64().unwrap_or(0.0);
    let mut seen = 0.0;
    let shares = buckets.map(|(ms, calls)| {
        seen += calls;
        ((seen - calls) / count, ms)
    });
    shares.collect()
}

/// Draws one field of the results over another one, with a line for each label.
///
/// # Errors
/// A result does not have the fields.
pub(super) fn fields(
    title: &str,
    results: &str,
    x: &str,
    y: &str,
    is_timeline: bool,
) -> Result<String, String> {
    let mut lines: BTreeMap<String, Vec<(f64, f64)>> = BTreeMap::new();
    for result in parse(results)? {
        let field = |name: &str| {
            let value = result.pointer(&format!("/{}", name.replace('.', "/")));
            value.and_then(Value::as_f64).ok_or_else(|| format!("a result has no number {name:?}"))
        };
        let label = result["label"].as_str().unwrap_or_default().to_owned();
        lines.entry(label).or_default().push((field(x)?, field(y)?));
    }
    let lines: Vec<_> = lines.into_iter().map(|(name, points)| Line { name, points }).collect();
    let [x_scale, y_scale] =
        if is_timeline { [Scale::Linear, Scale::Log] } else { [Scale::Log, Scale::Linear] };
    let x = Axis { title: x.replace('_', " "), scale: x_scale };
    let y = Axis { title: y.replace('_', " "), scale: y_scale };
    Ok(svg(title, &x, &y, &lines))
}

fn parse(results: &str) -> Result<Vec<Value>, String> {
    let lines = results.lines().filter(|line| !line.trim().is_empty());
    lines.map(|line| serde_json::from_str(line).map_err(|error| error.to_string())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESULTS: &str = r#"
{"label":"a","per_second":10.5,"kinds":{"put":{"count":4,"histogram_ms":[[1,3],[9,1]]}}}
{"label":"b","per_second":20.5,"kinds":{"put":{"count":1,"histogram_ms":[[2,1]]}}}
"#;

    #[test]
    fn each_label_has_a_line() {
        for drawn in
            [latencies("t", RESULTS), fields("t", RESULTS, "per_second", "kinds.put.count", false)]
        {
            assert_eq!(drawn.expect("drawn").matches("<polyline").count(), 2);
        }
        assert!(
            fields("t", RESULTS, "per_second", "else", false)
                .is_err_and(|why| why.contains("else"))
        );
        assert!(latencies("t", "{}").is_err());
    }

    #[test]
    fn a_distribution_begins_with_the_fastest_call() {
        let result = parse(RESULTS).expect("valid").remove(0);
        assert_eq!(distribution(&result["kinds"]["put"]), [(0.0, 1.0), (0.75, 9.0)]);
    }
}
