//! Parses the authorization queries of the LDAP backend, which are Erlang terms.

use auth::ldap::query::{Query, Text};

use super::terms::Term::{List, Text as Word, Tuple};
use super::terms::{self, SYNTAX_ERROR, Term};

const MEMBER: &str = "member";

pub(crate) fn parse(text: &str) -> Result<Query, String> {
    query(&terms::parse(text).map_err(|_| SYNTAX_ERROR)?)
}

/// Parses a list of tags, each with its query.
pub(crate) fn parse_tags(text: &str) -> Result<Vec<(String, Query)>, String> {
    let invalid = || "expected a list such as [{management, {constant, true}}]".to_owned();
    let List(items) = terms::parse(text).map_err(|_| SYNTAX_ERROR)? else { return Err(invalid()) };
    let pairs = items.iter().map(|item| item.pair().ok_or_else(invalid));
    pairs.map(|pair| pair.and_then(|(tag, term, _)| Ok((tag.to_owned(), query(term)?)))).collect()
}

fn query(term: &Term) -> Result<Query, String> {
    let invalid =
        || format!("{:.200} is not a query; see the manual for their forms", term.to_string());
    let (Tuple(..), [Word(kind), operands @ ..]) = (term, term.items()) else {
        return Err(invalid());
    };
    let words: Option<Vec<&str>> = operands.iter().map(Term::text).collect();
    let all = |items: &[Term]| items.iter().map(query).collect::<Result<Vec<_>, _>>();
    let nested = |dn: &str, attribute: &str, is_subtree| Query::InGroupNested {
        dn: dn.into(),
        attribute: attribute.into(),
        is_subtree,
    };
    let query = match (&**kind, operands, words.as_deref().unwrap_or_default()) {
        ("constant", _, [value @ ("true" | "false")]) => Query::Constant(*value == "true"),
        ("exists", _, [dn]) => Query::Exists((*dn).into()),
        ("in_group", _, [dn, attribute @ ..]) if attribute.len() <= 1 => Query::InGroup {
            dn: (*dn).into(),
            attribute: (*attribute.first().unwrap_or(&MEMBER)).into(),
        },
        ("in_group_nested", _, [dn]) => nested(dn, MEMBER, true),
        ("in_group_nested", _, [dn, attribute] | [dn, attribute, "subtree"]) => {
            nested(dn, attribute, true)
        }
        (
            "in_group_nested",
            _,
            [dn, attribute, "singlelevel" | "single_level" | "onelevel" | "one_level"],
        ) => nested(dn, attribute, false),
        ("for", [List(cases)], _) => {
            let case = |case: &Term| match case.items() {
                [Word(variable), Word(value), term] => {
                    Ok((variable.clone(), value.clone(), query(term)?))
                }
                _ => Err(invalid()),
            };
            Query::For(cases.iter().map(case).collect::<Result<_, _>>()?)
        }
        ("not", [operand], _) => Query::Not(Box::new(query(operand)?)),
        ("and", [List(items)], _) => Query::And(all(items)?),
        ("or", [List(items)], _) => Query::Or(all(items)?),
        ("equals", [a, b], _) => {
            Query::Equals(text(a).ok_or_else(invalid)?, text(b).ok_or_else(invalid)?)
        }
        ("match", [a, b], _) => {
            Query::Match(text(a).ok_or_else(invalid)?, text(b).ok_or_else(invalid)?)
        }
        _ => return Err(invalid()),
    };
    query.check().and(Ok(query))
}

fn text(term: &Term) -> Option<Text> {
    match (term, term.items()) {
        (Word(pattern), _) => Some(Text::Pattern(pattern.clone())),
        (_, [Word(kind), Word(pattern)]) if kind == "string" => {
            Some(Text::Pattern(pattern.clone()))
        }
        (_, [Word(kind), Word(dn), Word(name)]) if kind == "attribute" => {
            Some(Text::Attribute { dn: dn.clone(), name: name.clone() })
        }
        _ => None,
    }
}
