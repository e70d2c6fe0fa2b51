//! Parses Erlang terms, the syntax of `advanced.config` and `rabbitmq.config`.

use erl_tokenize::{Keyword, Symbol, Token, TokenKind, TokenValue};

/// Bounds the recursion of the parser and of everything that walks a term.
const MAX_DEPTH: usize = 32;

/// Describes any failure of [`parse`]. It does not quote the text, which may contain a password.
pub(super) const SYNTAX_ERROR: &str = "not a valid Erlang term, or nested more than 32 levels \
    deep; check the commas, brackets and quotes up to this point";

/// A term, with only the distinctions that `rabbitmq.conf` can express.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Term {
    /// An atom, a number, a string or a binary.
    Text(String),
    /// The elements, and the line of the opening brace.
    Tuple(Vec<Term>, usize),
    /// A list, or a map as a list of pairs.
    List(Vec<Term>),
}

/// Writes text that [`parse`] reads as the same term.
impl std::fmt::Display for Term {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let items = || self.items().iter().map(Self::to_string).collect::<Vec<_>>().join(", ");
        match self {
            Self::Text(text) => write!(f, "\"{}\"", text.replace('\\', r"\\").replace('"', "\\\"")),
            Self::Tuple(..) => write!(f, "{{{}}}", items()),
            Self::List(_) => write!(f, "[{}]", items()),
        }
    }
}

impl Term {
    pub(super) fn text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    pub(super) fn items(&self) -> &[Self] {
        match self {
            Self::Text(_) => &[],
            Self::Tuple(items, _) | Self::List(items) => items,
        }
    }

    /// Returns the key, the value and the line of `{key, value}`.
    pub(super) fn pair(&self) -> Option<(&str, &Self, usize)> {
        match (self, self.items()) {
            (Self::Tuple(_, line), [Self::Text(key), value]) => Some((key.as_str(), value, *line)),
            _ => None,
        }
    }
}

/// Parses one term with an optional full stop. Text without a term is an empty list.
///
/// # Errors
/// Returns the line at which the text stops being a term.
pub(super) fn parse(text: &str) -> Result<Term, usize> {
    let mut tokens =
        erl_tokenize::scan_tokens(text).map_err(|error| error.position.line().get())?;
    tokens.retain(|token| token.kind().is_lexical());
    let mut parser = Parser { text, tokens: &tokens, line: 1 };
    let term = if tokens.is_empty() { Some(Term::List(Vec::new())) } else { parser.term(0) };
    let term = term.ok_or(parser.line)?;
    parser.accept(".");
    if parser.next_if(|_| true).is_none() { Ok(term) } else { Err(parser.line) }
}

struct Parser<'a> {
    text: &'a str,
    /// The remaining tokens.
    tokens: &'a [Token],
    /// The line of the token that was examined last.
    line: usize,
}

impl Parser<'_> {
    fn next_if(&mut self, is_wanted: impl Fn(Token) -> bool) -> Option<Token> {
        let (&token, rest) = self.tokens.split_first()?;
        self.line = token.start().line().get();
        is_wanted(token).then(|| {
            self.tokens = rest;
            token
        })
    }

    fn accept(&mut self, symbol: &str) -> Option<Token> {
        let text = self.text;
        self.next_if(|token| token.text(text) == symbol)
    }

    fn term(&mut self, depth: usize) -> Option<Term> {
        if let Some(text) = self.strings() {
            return Some(Term::Text(text));
        }
        let token = self.next_if(|_| depth < MAX_DEPTH)?;
        let (text, line) = (self.text, self.line);
        let element = |parser: &mut Self| parser.term(depth + 1);
        let is_number =
            |token: Token| matches!(token.kind(), TokenKind::Integer | TokenKind::Float);
        // No setting takes such a pair for a value, so one that needs the value is refused.
        let opaque = |kind: &str| Term::Tuple(vec![Term::Text(kind.to_owned()); 2], line);
        Some(match token.value(text) {
            TokenValue::Symbol(Symbol::OpenSquare) => Term::List(self.sequence("]", element)?),
            TokenValue::Symbol(Symbol::OpenBrace) => {
                Term::Tuple(self.sequence("}", element)?, line)
            }
            TokenValue::Symbol(Symbol::Sharp) => {
                self.accept("{")?;
                Term::List(self.sequence("}", |parser| {
                    let (key, arrow) = (element(parser)?, parser.accept("=>")?);
                    Some(Term::Tuple(vec![key, element(parser)?], arrow.start().line().get()))
                })?)
            }
            // Raw socket options have values such as `<<5000:64/native>>`.
            TokenValue::Symbol(Symbol::DoubleLeftAngle) if self.next_if(is_number).is_some() => {
                self.accept(":")?;
                while self.next_if(|_| true)?.text(text) != ">>" {}
                opaque("bits")
            }
            TokenValue::Symbol(Symbol::DoubleLeftAngle) => {
                let content = self.strings().unwrap_or_default();
                if self.accept("/").is_some() {
                    self.accept("utf8")?;
                }
                self.accept(">>").and(Some(Term::Text(content)))?
            }
            // `fun module:function/arity`
            TokenValue::Keyword(Keyword::Fun) => {
                self.tokens = self.tokens.get(5..)?;
                opaque("fun")
            }
            TokenValue::Symbol(Symbol::Hyphen) => {
                Term::Text(format!("-{}", self.next_if(is_number)?.text(text)))
            }
            TokenValue::Atom(content) | TokenValue::SigilString { content, .. } => {
                Term::Text(content.into_owned())
            }
            TokenValue::Integer(Some(number)) => Term::Text(number.to_string()),
            TokenValue::Integer(None) | TokenValue::Float(_) => Term::Text(token.text(text).into()),
            _ => return None,
        })
    }

    /// Joins adjacent string literals. Returns `None` if there is none.
    fn strings(&mut self) -> Option<String> {
        let mut joined: Option<String> = None;
        while let Some(token) = self.next_if(|token| token.kind() == TokenKind::String)
            && let TokenValue::String(part) = token.value(self.text)
        {
            joined.get_or_insert_default().push_str(&part);
        }
        joined
    }

    /// Parses elements that are separated by commas, and the symbol `end`.
    fn sequence(
        &mut self,
        end: &str,
        element: impl Fn(&mut Self) -> Option<Term>,
    ) -> Option<Vec<Term>> {
        let mut items = Vec::new();
        while self.accept(end).is_none() {
            if !items.is_empty() {
                self.accept(",")?;
            }
            items.push(element(self)?);
        }
        Some(items)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scalars_are_decoded() {
        for (source, expected) in [
            (r#"<<"a,%\"b>">> % ""#, "a,%\"b>"),
            (r#"<<"é"/utf8>>."#, "é"),
            ("<<>>", ""),
            (r#""a" "b""#, "ab"),
            (r#"~"a""#, "a"),
            ("'tlsv1.2'", "tlsv1.2"),
            ("rabbit@mq1", "rabbit@mq1"),
            ("16#ff", "255"),
            ("1_000", "1000"),
            ("-1", "-1"),
            ("0.4", "0.4"),
        ] {
            assert_eq!(parse(source), Ok(Term::Text(expected.to_owned())), "{source}");
        }
    }

    #[test]
    fn map_is_a_list_of_pairs() {
        assert_eq!(parse("#{a => 1,\n b => []}").unwrap(), parse("[{a, 1},\n {b, []}]").unwrap());
    }

    #[test]
    fn errors_have_the_line_of_the_offending_token() {
        for (source, line) in [
            ("[{a, 1},\n]", 2),
            ("[{a, 1}\n\n{b, 2}]", 3),
            ("[{a,\n Variable}]", 2),
            ("[{a,\n <<1, 2>>}]", 2),
            ("[{a,\n 1}", 2),
            ("[].\n[].", 2),
            ("[\n\"a", 2),
        ] {
            assert_eq!(parse(source), Err(line), "{source}");
        }
    }

    #[test]
    fn depth_is_bounded() {
        let nested = |depth| parse(&format!("{}{}", "[".repeat(depth), "]".repeat(depth)));
        assert!(nested(MAX_DEPTH).is_ok());
        assert_eq!([nested(MAX_DEPTH + 1), nested(100_000)], [Err(1), Err(1)]);
    }
}
