//! Regular expressions supplied by users: permissions, policies and the filters of the HTTP API.
//!
//! Every such expression is compiled here, to automata if possible, which take one step
//! per byte of a name. Other expressions need a backtracking engine, whose steps have no fixed
//! cost, so only administrators may use them.
//!
//! The engines' size limits cover neither their parsers nor look-around, so the size of an
//! expression is estimated from its syntax tree first.

mod automata;

use std::sync::LazyLock;

use fancy_regex::{Assertion, Expr, Regex, RegexBuilder};

use self::automata::Automata;

/// Maximum length of an expression, in bytes.
const MAX_PATTERN_BYTES: usize = 4096;
/// Maximum cost of an expression. One unit is about one state of the compiled automaton.
const MAX_COST: usize = 8192;
/// Backtracking steps after which a name counts as not matching.
const MAX_BACKTRACK_STEPS: usize = 10_000;

/// `\N` and the flag `R`, which leave no trace in the syntax tree; see [`is_unsupported`].
static UNSUPPORTED_TEXT: LazyLock<regex::Regex> = LazyLock::new(|| {
    regex::Regex::new(r"(^|[^\\])(\\\\)*(\\N|\(\?[a-zA-Z-]*R[a-zA-Z-]*[:)])").expect("it is valid")
});

/// The reason an expression cannot be compiled.
#[derive(Debug, thiserror::Error)]
pub enum PatternError {
    #[error("the expression is longer than {MAX_PATTERN_BYTES} bytes")]
    TooLong,
    #[error("the expression is too complex; use fewer repetitions and classes")]
    TooComplex,
    #[error("the expression repeats an anchor, or uses a construct such as a subroutine call")]
    Unsupported,
    #[error(
        "the expression cannot be matched in linear time; use no back references, look-ahead only \
         at a fixed distance from ^, look-behind only before $, and fewer counted repetitions"
    )]
    NotLinear,
    #[error(transparent)]
    Invalid(Box<fancy_regex::Error>),
}

/// A compiled expression. It matches anywhere in a name, as Erlang's `re:run` does.
#[derive(Debug, Clone)]
pub struct Matcher(Kind);

#[derive(Debug, Clone)]
enum Kind {
    Constant(bool),
    Linear(Automata),
    Backtracking { regex: Box<Regex>, cost: usize },
}

impl Matcher {
    /// Matches no name.
    pub(crate) const NOTHING: Self = Self(Kind::Constant(false));

    /// Compiles a permission: the empty expression matches nothing.
    pub(crate) fn permission(expression: &str) -> Result<Self, PatternError> {
        if expression.is_empty() || expression == "^$" {
            return Ok(Self::NOTHING);
        }
        Self::pattern(expression)
    }

    /// Compiles a filter of a request: the empty expression matches everything.
    pub fn filter(expression: &str) -> Result<Self, PatternError> {
        Self::compile(expression, false)
    }

    /// Compiles a stored pattern, which may need backtracking.
    pub fn pattern(expression: &str) -> Result<Self, PatternError> {
        Self::compile(expression, true)
    }

    fn compile(expression: &str, may_backtrack: bool) -> Result<Self, PatternError> {
        if matches!(expression, "" | ".*" | "^.*" | "^.*$" | ".*$" | "^") {
            return Ok(Self(Kind::Constant(true)));
        }
        if expression.len() > MAX_PATTERN_BYTES {
            return Err(PatternError::TooLong);
        }
        let expression = with_ascii_classes(expression);
        let invalid = |error| PatternError::Invalid(Box::new(error));
        let tree = Expr::parse_tree(&expression).map_err(invalid)?.expr;
        if tree.has_descendant_or_self(is_unsupported) || UNSUPPORTED_TEXT.is_match(&expression) {
            return Err(PatternError::Unsupported);
        }
        let cost = cost(&tree);
        if cost > MAX_COST {
            return Err(PatternError::TooComplex);
        }
        if let Some(automata) = Automata::new(&tree, cost) {
            return Ok(Self(Kind::Linear(automata)));
        }
        if !may_backtrack {
            return Err(PatternError::NotLinear);
        }
        let regex = RegexBuilder::new(&expression).backtrack_limit(MAX_BACKTRACK_STEPS).build();
        Ok(Self(Kind::Backtracking { regex: Box::new(regex.map_err(invalid)?), cost }))
    }

    /// Whether the expression matches anywhere in `name`.
    pub fn matches(&self, name: &str) -> bool {
        match &self.0 {
            Kind::Constant(result) => *result,
            Kind::Linear(automata) => automata.matches(name),
            Kind::Backtracking { regex, .. } => regex.is_match(name).unwrap_or(false),
        }
    }

    /// Whether the expression is one of the usual ways to write "any name".
    pub(crate) fn matches_everything(&self) -> bool {
        matches!(self.0, Kind::Constant(true))
    }

    /// The steps for compiling the expression and matching names of `name_bytes` in total. For an
    /// expression that is not linear, this is a typical figure and no upper bound.
    pub(crate) fn steps(&self, name_bytes: usize) -> usize {
        match &self.0 {
            Kind::Constant(_) => name_bytes,
            Kind::Linear(automata) => automata.steps(name_bytes),
            Kind::Backtracking { .. } => 32 * name_bytes,
        }
    }

    /// Estimated memory of the compiled expression and its search caches, in bytes.
    pub(crate) fn footprint(&self) -> usize {
        match &self.0 {
            Kind::Constant(_) => 0,
            Kind::Linear(automata) => automata.footprint(),
            Kind::Backtracking { cost, .. } => (16 << 10) + cost * 512,
        }
    }
}

/// Returns an expression that matches `text` literally.
pub fn escape(text: &str) -> String {
    regex::escape(text)
}

/// Restricts `\w`, `\d` and `\s` to ASCII, as in PCRE. A Unicode `\w` compiles to 50 kB. Spells
/// out `\Z`, which automata have no assertion for.
fn with_ascii_classes(expression: &str) -> String {
    let mut out = String::with_capacity(expression.len());
    let mut chars = expression.chars();
    while let Some(next) = chars.next() {
        match (next == '\\').then(|| chars.next()).flatten() {
            Some('w') => out.push_str("[[:word:]]"),
            Some('W') => out.push_str("[^[:word:]]"),
            Some('d') => out.push_str("[[:digit:]]"),
            Some('D') => out.push_str("[^[:digit:]]"),
            Some('s') => out.push_str("[[:space:]]"),
            Some('S') => out.push_str("[^[:space:]]"),
            Some('Z') => out.push_str(r"(?=\n*\z)"),
            Some(escaped) => out.extend([next, escaped]),
            None => out.push(next),
        }
    }
    out
}

/// Constructs that only newer versions of the engine know. Every replica must accept the same
/// expressions, whichever release it runs.
fn is_unsupported(expr: &Expr) -> bool {
    match expr {
        Expr::Repeat { child, .. } => matches!(**child, Expr::Assertion(_) | Expr::LookAround(..)),
        Expr::Absent(_)
        | Expr::Assertion(Assertion::LeftWordHalfBoundary | Assertion::RightWordHalfBoundary)
        | Expr::BacktrackingControlVerb(_)
        | Expr::DefineGroup { .. }
        | Expr::GeneralNewline { .. }
        | Expr::SubroutineCall(_) => true,
        _ => false,
    }
}

/// The cost of an expression with its repetitions expanded; saturates just above [`MAX_COST`].
fn cost(expr: &Expr) -> usize {
    /// A construct that needs backtracking splits the expression into separate automata.
    const SPLIT_COST: usize = 64;
    let cost = match expr {
        Expr::Empty => 1,
        Expr::Literal { val, casei } => val.len().max(1) << u8::from(*casei),
        Expr::Any { .. } | Expr::Assertion(_) => 8,
        Expr::Delegate { inner, casei, .. } => class_cost(inner, *casei),
        Expr::Concat(children) | Expr::Alt(children) => children.iter().map(cost).sum(),
        // Search caches grow with the product of states and capture groups.
        Expr::Group(child) => 32 + cost(child),
        Expr::Repeat { child, lo, hi, .. } => {
            let copies = if *hi == usize::MAX { *lo } else { *hi.max(lo) };
            (1 + cost(child)).saturating_mul(copies.max(1))
        }
        Expr::LookAround(child, _) | Expr::AtomicGroup(child) => SPLIT_COST + cost(child),
        Expr::Conditional { condition, true_branch, false_branch } => {
            SPLIT_COST + cost(condition) + cost(true_branch) + cost(false_branch)
        }
        _ => SPLIT_COST,
    };
    cost.min(MAX_COST + 1)
}

fn class_cost(class: &str, ignore_case: bool) -> usize {
    let count =
        |marks: &[&str]| marks.iter().map(|mark| class.matches(mark).count()).sum::<usize>();
    let properties = count(&[r"\p", r"\P"]);
    let negates_part = class.bytes().skip(2).any(|byte| byte == b'^');
    // Case folding visits every code point of a set, once for each nested set and operator.
    let folds = if ignore_case && (properties > 0 || negates_part || !class.is_ascii()) {
        properties + count(&["[", "&&", "~~", "--"])
    } else {
        0
    };
    8 + class.len() / 4 + 512 * properties + 1024 * folds
}

#[cfg(test)]
mod tests {
    use super::Matcher;

    fn is_match(expression: &str, name: &str) -> bool {
        Matcher::pattern(expression).unwrap().matches(name)
    }

    #[test]
    fn expressions_match_anywhere() {
        assert!(is_match("b", "abc") && !is_match("^b", "abc") && is_match("c$", "abc"));
        assert!(is_match("", "abc") && is_match(".*", "abc") && is_match("^a.c$", "abc"));
        assert!(!Matcher::permission("").unwrap().matches("") && is_match("^$", ""));
    }

    #[test]
    fn look_around_is_supported() {
        assert!(is_match(r"^(?!amq\.).*", "queue") && !is_match(r"^(?!amq\.).*", "amq.gen-1"));
        assert!(is_match(r"^(?=.*x)(?=.*y)", "yx") && !is_match(r"^(?=.*x)(?=.*y)", "x"));
    }

    #[test]
    fn common_expressions_are_linear_and_agree_with_the_backtracking_engine() {
        let names = [
            "",
            "a",
            "amq.",
            "amq.gen-1",
            "x.amq.y",
            "reply_1",
            "q_fanout_1",
            "foo.bar",
            "foo.baz",
            "orders.dlq",
            ".dlq",
            "orders.dlq.1",
            "AMQ.x",
            "xy",
            "y\nx",
            "é.bar",
            "a b",
            "ab",
        ];
        for expression in [
            r"^(?!amq\.).*",
            r"^(?!amq\.)",
            r"(?i)^(?!amq\.).+$",
            r"^(?!(amq\.)|(.*_fanout_)|(reply_)).*",
            r"^((?!amq\.).*)$",
            r"^(?=.*x)(?=.*y)",
            r"^foo\.(?!bar).*",
            r"^.\.(?=bar)",
            r"^((?!amq\.).)*$",
            r"^x(?:(?!amq|y).)+$",
            r".*(?<!\.dlq)$",
            r"^.*(?<!\.retry)(?<!\.dlq)$",
            r"^(?!amq\.).*(?<=\.ba.)(?<!z)\b$",
            r"^((?!amq\.).)*(?<!\.dlq)(?<!1)$",
            r"^.+$(?<!\.dlq)(?<!r)",
            r"^(?!amq\.).+(?<=\.dlq)$",
            r"^a$|^(?!a).*r$",
            r"^(?!amq\.)[\w.-]{1,255}$",
            r"^a\b|(ab|)\Bb",
            r"(?m)^x$",
        ] {
            let matcher = Matcher::filter(expression).expect(expression);
            let reference =
                fancy_regex::Regex::new(&super::with_ascii_classes(expression)).unwrap();
            for name in names {
                let expected = reference.is_match(name).unwrap();
                assert_eq!(matcher.matches(name), expected, "{expression} on {name:?}");
            }
        }
    }

    #[test]
    fn filter_must_be_linear() {
        for expression in [
            r"(?:(?=(?:(.*)){150}\d$)a|a)*(?=y)",
            r"(a)\1",
            r"^a*(?!b)c",
            r"(?<!a)b",
            r"^((?!$).)*$",
            r"^((?!a).)*(?!b)$",
            r"(?<!a)(?<!b)c$",
            r"a.{30}$",
        ] {
            assert!(matches!(
                Matcher::pattern(expression).unwrap().0,
                super::Kind::Backtracking { .. }
            ));
            assert!(Matcher::filter(expression).unwrap_err().to_string().contains("linear time"));
        }
    }

    #[test]
    fn exceeding_backtrack_limit_is_no_match() {
        assert!(!is_match(r"^(?=a)(a|aa)+\1$b", &"a".repeat(200)));
    }

    #[test]
    fn syntax_error_is_reported() {
        assert!(Matcher::pattern("(").unwrap_err().to_string().contains("parenthesis"));
    }

    #[test]
    fn ordinary_expressions_are_within_the_limits() {
        assert!(is_match(r"^(?!amq\.)[\w.-]{1,255}$", "a-b.c_1") && !is_match(r"^[\w-]+$", "é"));
        assert!(is_match(r"(?i)^\D\d\s\S\W[\s\S]\p{L}$", "a1 b.\né") && is_match(r"^\\w$", r"\w"));
        let names: Vec<_> = (0..300).map(|number| format!("queue-{number}")).collect();
        let any_of = Matcher::filter(&format!("^({})$", names.join("|"))).unwrap();
        assert!(any_of.matches("queue-299"));
    }

    #[test]
    fn expensive_expressions_are_rejected_before_they_are_compiled() {
        assert!(
            Matcher::pattern(&r"\W".repeat(80_000))
                .unwrap_err()
                .to_string()
                .contains("longer than")
        );
        for expression in [
            format!("(?i){}", r"[\s\S]".repeat(100)),
            format!("(?i){}", r"[\x00-\x{10ffff}]".repeat(100)),
            r"(?=\p{L}{100})".repeat(100),
            "((a{100}){100}){100}".into(),
            "(?:(?=a)()){4000000000}".into(),
            "(a?)".repeat(1000),
        ] {
            let error = Matcher::pattern(&expression).unwrap_err().to_string();
            assert!(error.contains("too complex"), "{expression}: {error}");
        }
    }

    #[test]
    fn constructs_that_older_nodes_refuse_are_refused() {
        for expression in ["^*", r"a\N", r"\\\N", "(?R)a", "(?iR:a)", r"(a)\g<1>", r"\R", "(*FAIL)"]
        {
            assert!(Matcher::permission(expression).is_err(), "{expression}");
        }
        for (expression, name) in [(r"\\N", r"\N"), (r"\(?R\)", "R)"), (r"^a\Z", "a")] {
            assert!(Matcher::permission(expression).unwrap().matches(name), "{expression}");
        }
    }
}
