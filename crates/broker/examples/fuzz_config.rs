//! Fuzzes the configuration parser: `fuzz_config SECONDS [SEED]`.
//!
//! Loads random mutations of `config/leveret.toml`. Fails if loading panics or takes more than a
//! second, if an error has no valid line number, or if the effective values of an accepted file do
//! not round-trip.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use broker::config::error::Origin;
use broker::config::{Config, sources};

/// Marsaglia's xorshift64*: the same seed gives the same run everywhere.
struct Rng(u64);

impl Rng {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        let number = self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 11;
        usize::try_from(number).expect("64 bit") % bound.max(1)
    }
}

/// Fragments to insert: TOML syntax, configuration values and garbage.
const TOKENS: &[&str] = &[
    "\"",
    "'",
    "[",
    "]",
    "{",
    "}",
    "=",
    ".",
    ",",
    "#",
    "\n",
    "\r\n",
    "\\u0000",
    "\"\"\"",
    "[[a]]",
    "[limits]\n",
    "limits.",
    "tls.verify = \"required\"\n",
    "heartbeat = 5\n",
    "-1",
    "0x10",
    "1e400",
    "nan",
    "99999999999999999999",
    "18446744073709551615",
    "%",
    "MiB",
    "1979-05-27T07:32:00Z",
    "true",
    "none",
    "unlimited",
    "\u{feff}",
    "\u{0}",
    "ä",
    "a@b:1",
    "[::1]:1",
    "::",
    ":",
    " ",
];

fn mutate(rng: &mut Rng, text: &mut String) {
    for _ in 0..=rng.below(5) {
        let at = (0..=rng.below(text.len() + 1)).rev().find(|at| text.is_char_boundary(*at));
        let at = at.unwrap_or(0);
        match rng.below(4) {
            0 => text.insert_str(at, TOKENS[rng.below(TOKENS.len())]),
            1 => {
                let end = (at + rng.below(20)).min(text.len());
                let end = (end..=text.len()).find(|end| text.is_char_boundary(*end));
                text.replace_range(at..end.unwrap_or(at), "");
            }
            2 => text.truncate(at),
            _ => {
                let lines: Vec<&str> = text.lines().collect();
                let line =
                    lines.get(rng.below(lines.len())).copied().unwrap_or_default().to_owned();
                text.push_str(&line);
            }
        }
    }
}

fn check(text: &str) -> bool {
    let (entries, errors) = sources::parse_file(PathBuf::from("f"), text);
    let last = text.lines().count() + 1;
    let result = Config::from_entries(entries);
    let all = errors.iter().chain(result.as_ref().err().into_iter().flatten());
    for error in all {
        match &error.origin {
            Origin::File { line, .. } => assert!((1..=last).contains(line), "{error}"),
            // A default can conflict with another key that the file sets.
            Origin::Default => {}
            other => panic!("{other} in a file"),
        }
    }
    let Ok((config, effective)) = result else { return false };
    // The redaction placeholder is too short to be a valid cluster secret.
    let printed = effective.to_string().replace("\"********\"", "\"****************\"");
    let (reparsed, errors) = sources::parse_file(PathBuf::from("g"), &printed);
    assert!(errors.is_empty(), "{errors:?}\n{effective}");
    let (mut round_tripped, _) =
        Config::from_entries(reparsed).expect("effective values are valid");
    round_tripped.first_boot.password.clone_from(&config.first_boot.password);
    round_tripped.cluster.secret.clone_from(&config.cluster.secret);
    assert_eq!(round_tripped, config);
    true
}

fn main() {
    let mut arguments = std::env::args().skip(1).map(|text| text.parse().expect("a number"));
    let seconds: u64 = arguments.next().unwrap_or(10);
    let seed = arguments.next().unwrap_or(0x1EAF);
    let reference = include_str!("../../../config/leveret.toml");
    // Strip comments so that most mutations hit a key or a value.
    let without_comments: String = reference
        .lines()
        .filter(|line| !line.starts_with('#'))
        .flat_map(|line| [line, "\n"])
        .collect();
    let mut rng = Rng(seed | 1);
    let end = Instant::now() + Duration::from_secs(seconds);
    let (mut inputs, mut accepted) = (0_u64, 0_u64);
    while Instant::now() < end {
        let mut text =
            if rng.below(10) == 0 { reference.to_owned() } else { without_comments.clone() };
        mutate(&mut rng, &mut text);
        let started = Instant::now();
        accepted += u64::from(check(&text));
        inputs += 1;
        assert!(started.elapsed() < Duration::from_secs(1), "parsing took too long for:\n{text}");
    }
    eprintln!("{inputs} inputs from seed {seed}, {accepted} accepted");
}
