//! A strict validator for the Prometheus text exposition format.

use std::collections::{BTreeMap, BTreeSet};

/// The parse state of a metric family.
#[derive(Debug, Default)]
struct Family {
    has_help: bool,
    kind: Option<String>,
    series: BTreeSet<String>,
}

/// Validates `text` and returns the number of series in each family.
///
/// Every family must have exactly one HELP and one TYPE line, followed by all its samples. Series
/// must be unique and values must be numbers. A name ends in `_total` if and only if it is a
/// counter.
///
/// # Errors
/// Returns the first invalid line and the rule that it violates.
pub fn check(text: &str) -> Result<BTreeMap<String, usize>, String> {
    let mut families: BTreeMap<String, Family> = BTreeMap::new();
    let mut current = String::new();
    for (number, line) in (1..).zip(text.lines()) {
        let fail = |reason: &str| Err(format!("line {number}: {reason}: {line}"));
        if let Some(rest) = line.strip_prefix("# ") {
            let mut fields = rest.splitn(3, ' ');
            let (Some(keyword), Some(name), Some(value)) =
                (fields.next(), fields.next(), fields.next())
            else {
                return fail("comment has no name or text");
            };
            if current != name && families.contains_key(name) {
                return fail("duplicate family");
            }
            name.clone_into(&mut current);
            let family = families.entry(current.clone()).or_default();
            if !family.series.is_empty() {
                return fail("HELP or TYPE after samples");
            }
            match keyword {
                "HELP" if !family.has_help => family.has_help = true,
                "TYPE" if family.kind.is_none() => family.kind = Some(value.to_owned()),
                "HELP" | "TYPE" => return fail("duplicate HELP or TYPE"),
                _ => return fail("unknown comment type"),
            }
            continue;
        }
        let Some((series, value)) = line.rsplit_once(' ') else {
            return fail("sample has no value");
        };
        if value.parse::<f64>().is_err() {
            return fail("value is not a number");
        }
        let name = series.split('{').next().unwrap_or_default();
        let Some(family) = families.get_mut(&current) else {
            return fail("sample precedes the first family");
        };
        let kind = family.kind.as_deref().unwrap_or_default();
        let suffixes: &[&str] = match kind {
            "histogram" => &["_bucket", "_sum", "_count"],
            "summary" => &["", "_sum", "_count"],
            "counter" | "gauge" | "untyped" => &[""],
            _ => return fail("missing or unknown TYPE"),
        };
        if !family.has_help {
            return fail("missing HELP");
        }
        if !suffixes.iter().any(|suffix| name.strip_suffix(suffix) == Some(&*current)) {
            return fail("sample does not belong to the current family");
        }
        if (kind == "counter") != current.ends_with("_total") {
            return fail("a name must end in _total if and only if it is a counter");
        }
        if !family.series.insert(series.to_owned()) {
            return fail("duplicate series");
        }
    }
    Ok(families.into_iter().map(|(name, family)| (name, family.series.len())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "# HELP a_total x\n# TYPE a_total counter\na_total 1\na_total{b=\"c d\"} 2\n\
                        # TYPE h histogram\n# HELP h y z\nh_bucket{le=\"+Inf\"} 3\nh_sum 1e3\n\
                        h_count 3\n";

    #[test]
    fn rejects_each_rule_violation() {
        let counts = check(VALID).unwrap();
        assert_eq!(counts, [("a_total".into(), 2), ("h".into(), 3)].into());
        for (from, to) in [
            ("# HELP a_total x\n", ""),
            ("# TYPE h histogram\n", ""),
            ("# TYPE h histogram", "# TYPE h histogram\n# TYPE h histogram"),
            ("# TYPE h histogram", "# TYPE h wonder"),
            ("# TYPE h histogram", "# NOTE h histogram"),
            ("a_total 1\n", "a_total 1\n# HELP a_total x\n"),
            ("h_count 3\n", "h_count 3\n# HELP a_total x\n"),
            ("h_count 3\n", "h_count 3\na_total{b=\"e\"} 1\n"),
            ("a_total{b=\"c d\"} 2", "a_total 2"),
            ("h_sum 1e3", "h_sum many"),
            ("h_sum 1e3", "h_sum"),
            ("h_sum", "h_total"),
            ("counter", "gauge"),
        ] {
            let invalid = VALID.replacen(from, to, 1);
            assert_ne!(invalid, VALID);
            assert!(check(&invalid).is_err(), "replacing {from:?} with {to:?} was accepted");
        }
        assert!(check("a 1\n").is_err());
    }
}
