//! Expressions as combinations of deterministic automata.
//!
//! An automaton cannot look around. But where look-around applies at a known position, it is a
//! separate condition on the whole name:
//!
//! ```text
//!  ^P(?!X)R        ^PR    and not  ^PX       P has a fixed length
//!  ^P((?!X).)*$    ^P.*$  and not  ^P.*X
//!  P(?<!X)$        P$     and not  X$        also for several in a row, or after the $
//! ```

use fancy_regex::Assertion::{self, EndText};
use fancy_regex::{Expr, LookAround};
use regex_automata::Input;
use regex_automata::dfa::{Automaton as _, StartKind, dense};
use regex_automata::util::syntax;

/// Maximum automata of one expression.
const MAX_CONDITIONS: usize = 8;
/// Maximum size of an automaton, in bytes.
const MAX_AUTOMATON_BYTES: usize = 256 << 10;
/// Maximum working memory for building an automaton, in bytes. This also bounds the time.
const MAX_BUILD_BYTES: usize = 128 << 10;
/// The steps for building the smallest automaton.
const MIN_BUILD_STEPS: usize = 50_000;
/// Maximum steps for building the automata of one expression.
const MAX_BUILD_STEPS: usize = 50_000_000;

/// An expression without look-around, and whether a name must match it.
type Condition<T> = (T, bool);

/// Matches a name that meets all conditions of any branch.
#[derive(Debug, Clone)]
pub(super) struct Automata {
    branches: Vec<Vec<Condition<dense::DFA<Vec<u32>>>>>,
    /// The number of states of the expression as a nondeterministic automaton.
    states: usize,
}

impl Automata {
    /// Returns `None` if the expression needs backtracking, or its automata are too large.
    pub(super) fn new(expr: &Expr, states: usize) -> Option<Self> {
        let branches = split(expr)?;
        if branches.iter().flatten().count() > MAX_CONDITIONS {
            return None;
        }
        let config = dense::Config::new()
            .start_kind(StartKind::Unanchored)
            .dfa_size_limit(Some(MAX_AUTOMATON_BYTES))
            .determinize_size_limit(Some(MAX_BUILD_BYTES));
        let mut automata = Self { branches: Vec::new(), states };
        for branch in branches {
            automata.branches.push(Vec::new());
            for (text, expected) in branch {
                let automaton =
                    dense::Builder::new().configure(config.clone()).build(&text).ok()?;
                automata.branches.last_mut()?.push((automaton, expected));
                if automata.steps(0) > MAX_BUILD_STEPS {
                    return None;
                }
            }
        }
        Some(automata)
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        let input = Input::new(name).earliest(true);
        self.branches.iter().any(|branch| {
            branch.iter().all(|(automaton, expected)| {
                automaton.try_search_fwd(&input).is_ok_and(|found| found.is_some() == *expected)
            })
        })
    }

    /// See [`super::Matcher::steps`].
    pub(super) fn steps(&self, name_bytes: usize) -> usize {
        // Each transition takes four bytes, and computing it visits each state at most once.
        self.sizes().map(|bytes| MIN_BUILD_STEPS + bytes / 4 * self.states + name_bytes).sum()
    }

    pub(super) fn footprint(&self) -> usize {
        self.sizes().map(|bytes| size_of::<dense::DFA<Vec<u32>>>() + bytes).sum()
    }

    fn sizes(&self) -> impl Iterator<Item = usize> {
        self.branches.iter().flatten().map(|(automaton, _)| automaton.memory_usage())
    }
}

/// Splits an expression into branches and their conditions.
fn split(expr: &Expr) -> Option<Vec<Vec<Condition<String>>>> {
    if let Some(text) = to_text(expr) {
        return Some(vec![vec![(text, true)]]);
    }
    match sequence(expr).as_slice() {
        [Expr::Alt(children)] => {
            Some(children.iter().map(split).collect::<Option<Vec<_>>>()?.concat())
        }
        items => Some(vec![conditions(items)?]),
    }
}

fn conditions(items: &[&Expr]) -> Option<Vec<Condition<String>>> {
    let (mut conditions, mut prefix) = (Vec::new(), String::new());
    let mut is_at_fixed_offset = matches!(items[0], Expr::Assertion(Assertion::StartText));
    for (index, item) in items.iter().enumerate() {
        let is_at_end = || {
            let is_empty = |it: &&&Expr| matches!(it, Expr::LookAround(..) | Expr::Assertion(_));
            let after = items[index + 1..].iter().take_while(is_empty);
            items[..index].iter().chain(after).any(|it| matches!(it, Expr::Assertion(EndText)))
        };
        match item {
            Expr::LookAround(child, kind) => {
                let child = to_text(child)?;
                conditions.push(match kind {
                    LookAround::LookAhead | LookAround::LookAheadNeg if is_at_fixed_offset => {
                        (format!("{prefix}{child}"), *kind == LookAround::LookAhead)
                    }
                    LookAround::LookBehind | LookAround::LookBehindNeg if is_at_end() => {
                        (format!("{child}$"), *kind == LookAround::LookBehind)
                    }
                    _ => return None,
                });
            }
            Expr::Repeat { child, lo, hi: usize::MAX, .. }
                if is_at_fixed_offset && is_at_end() && to_text(child).is_none() =>
            {
                let excluded = excluded_text(child)?;
                conditions.push((format!("{prefix}.*{excluded}"), false));
                prefix = format!("{prefix}.{{{lo},}}");
                is_at_fixed_offset = false;
            }
            _ => {
                prefix += &to_text(item)?;
                is_at_fixed_offset &= matches!(
                    item,
                    Expr::Literal { .. }
                        | Expr::Any { .. }
                        | Expr::Delegate { .. }
                        | Expr::Assertion(_)
                );
            }
        }
    }
    conditions.push((prefix, true));
    Some(conditions)
}

/// Returns `X` for `(?!X).`, unless it could match at the end of a name, which the dot excludes.
fn excluded_text(expr: &Expr) -> Option<String> {
    let [Expr::LookAround(child, LookAround::LookAheadNeg), Expr::Any { newline: false, .. }] =
        sequence(expr)[..]
    else {
        return None;
    };
    let text = to_text(child)?;
    (syntax::parse(&text).ok()?.properties().minimum_len()? > 0).then_some(text)
}

/// The items that an expression concatenates, without their groups.
fn sequence(expr: &Expr) -> Vec<&Expr> {
    match expr {
        Expr::Concat(children) => children.iter().flat_map(sequence).collect(),
        Expr::Group(child) => sequence(child),
        Expr::Empty => Vec::new(),
        _ => vec![expr],
    }
}

/// The source of an automaton for `expr`, in a form that can be concatenated. Returns `None` if
/// `expr` has look-around or needs backtracking.
fn to_text(expr: &Expr) -> Option<String> {
    let join = |children: &[Expr], separator| {
        Some(children.iter().map(to_text).collect::<Option<Vec<_>>>()?.join(separator))
    };
    Some(match expr {
        Expr::Concat(children) => join(children, "")?,
        Expr::Alt(children) => format!("(?:{})", join(children, "|")?),
        Expr::Group(child) => to_text(child)?,
        Expr::Repeat { child, lo, hi: usize::MAX, .. } => {
            format!("(?:{}){{{lo},}}", to_text(child)?)
        }
        Expr::Repeat { child, lo, hi, .. } => format!("(?:{}){{{lo},{hi}}}", to_text(child)?),
        // As in PCRE, only ASCII characters form words.
        Expr::Assertion(Assertion::WordBoundary) => r"(?-u:\b)".to_owned(),
        Expr::Assertion(Assertion::NotWordBoundary) => r"(?-u:\B)".to_owned(),
        Expr::Assertion(Assertion::LeftWordBoundary | Assertion::RightWordBoundary) => return None,
        Expr::Empty
        | Expr::Any { .. }
        | Expr::Literal { .. }
        | Expr::Delegate { .. }
        | Expr::Assertion(_) => {
            let mut text = String::new();
            expr.to_str(&mut text, 0);
            text
        }
        _ => return None,
    })
}
