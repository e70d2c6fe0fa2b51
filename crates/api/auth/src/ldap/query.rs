//! RabbitMQ's authorization queries.
//!
//! A query is true, false, or has failed. A failure denies, also under `not`, but does not matter if the
//! other operands of `and` or `or` decide the result.

use std::collections::BTreeSet;

use fancy_regex::RegexBuilder;
use futures_util::future::BoxFuture;
use ldap3::{Scope, ldap_escape};

use super::directory::{Failure, Session};
use super::variables::{NAMES, Variables, has_name};

/// The groups of one user, direct and nested, that a query may visit.
const MAX_GROUPS: usize = 10_000;
const MEMBERS_PER_SEARCH: usize = 100;
const ANY_ENTRY: &str = "(objectClass=*)";

/// A condition. Its DNs and texts are patterns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Query {
    Constant(bool),
    Exists(String),
    /// The `attribute` of the group lists the user.
    InGroup {
        dn: String,
        attribute: String,
    },
    /// Like `InGroup`, also through other groups: all below the base, or only its children.
    InGroupNested {
        dn: String,
        attribute: String,
        is_subtree: bool,
    },
    /// The first query whose variable has the given value.
    For(Vec<(String, String, Self)>),
    Not(Box<Self>),
    And(Vec<Self>),
    Or(Vec<Self>),
    Equals(Text, Text),
    /// A text and a regular expression.
    Match(Text, Text),
}

/// Any number of strings. A comparison holds if it does for one of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Text {
    Pattern(String),
    Attribute { dn: String, name: String },
}

/// Checks the variables of a pattern.
///
/// # Errors
/// The text quotes the pattern.
pub fn check_pattern(pattern: &str) -> Result<(), String> {
    Variables::samples()
        .fill_text(pattern)
        .map(drop)
        .map_err(|_| format!("{pattern:?} has an unknown variable"))
}

/// Checks the name of an attribute, which becomes part of a filter.
///
/// # Errors
/// The text quotes the name.
pub fn check_attribute(name: &str) -> Result<(), String> {
    let filter = ldap3::parse_filter(format!("({name}=x)"))
        .ok()
        .filter(|_| !name.contains(['=', '(', '<', '>', '~']));
    filter.map(drop).ok_or_else(|| format!("{name:?} is not the name of an attribute"))
}

impl Text {
    fn check(&self) -> Result<(), String> {
        match self {
            Self::Pattern(pattern) => check_pattern(pattern),
            Self::Attribute { dn, name } => check_pattern(dn).and(check_attribute(name)),
        }
    }

    fn has_name(&self) -> bool {
        matches!(self, Self::Pattern(pattern) if has_name(pattern))
    }

    async fn values(
        &self,
        session: &mut Session<'_>,
        variables: &Variables,
    ) -> Result<Vec<String>, Failure> {
        match self {
            Self::Pattern(pattern) => Ok(vec![variables.fill_text(pattern)?]),
            Self::Attribute { dn, name } => {
                let entries = session
                    .search(&variables.fill_dn(dn)?, Scope::Base, ANY_ENTRY, Some(name))
                    .await?;
                let attributes = entries.into_iter().flat_map(|entry| entry.attrs.into_values());
                Ok(attributes.flatten().collect())
            }
        }
    }
}

impl Query {
    /// Whether this query or a part of it satisfies `predicate`.
    pub fn any(&self, predicate: &mut impl FnMut(&Self) -> bool) -> bool {
        predicate(self)
            || match self {
                Self::For(cases) => cases.iter().any(|(_, _, query)| query.any(predicate)),
                Self::Not(query) => query.any(predicate),
                Self::And(queries) | Self::Or(queries) => {
                    queries.iter().any(|query| query.any(predicate))
                }
                _ => false,
            }
    }

    /// Whether the query may need the directory.
    pub fn searches(&self) -> bool {
        self.any(&mut |query| match query {
            Self::Exists(_) | Self::InGroup { .. } | Self::InGroupNested { .. } => true,
            Self::Equals(a, b) | Self::Match(a, b) => {
                [a, b].iter().any(|it| matches!(it, Text::Attribute { .. }))
            }
            _ => false,
        })
    }

    /// Checks the variables, attributes and expressions of this query, without its parts.
    ///
    /// # Errors
    /// The text quotes the invalid one.
    pub fn check(&self) -> Result<(), String> {
        match self {
            Self::Exists(dn) => check_pattern(dn),
            Self::InGroup { dn, attribute } | Self::InGroupNested { dn, attribute, .. } => {
                check_pattern(dn).and(check_attribute(attribute))
            }
            Self::For(cases) => {
                cases.iter().try_for_each(|(name, ..)| check_pattern(&format!("${{{name}}}")))
            }
            Self::Match(text, Text::Pattern(pattern)) => {
                text.check().and(check_pattern(pattern))?;
                let compiled = RegexBuilder::new(
                    &Variables::samples().fill_expression(pattern).unwrap_or_default(),
                )
                .build();
                compiled
                    .map(drop)
                    .map_err(|error| format!("{pattern:?} is not a regular expression: {error}"))
            }
            Self::Equals(a, b) | Self::Match(a, b) => a.check().and(b.check()),
            Self::Constant(_) | Self::Not(_) | Self::And(_) | Self::Or(_) => Ok(()),
        }
    }

    pub(super) fn evaluate<'a>(
        &'a self,
        session: &'a mut Session<'_>,
        variables: &'a Variables,
    ) -> BoxFuture<'a, Result<bool, Failure>> {
        Box::pin(async move {
            match self {
                Self::Constant(value) => Ok(*value),
                Self::Exists(dn) => {
                    let entries = session
                        .search(&variables.fill_dn(dn)?, Scope::Base, ANY_ENTRY, None)
                        .await?;
                    Ok(!entries.is_empty())
                }
                Self::InGroup { dn, attribute } => {
                    let filter =
                        format!("({attribute}={})", ldap_escape(variables.get("user_dn")?));
                    let entries =
                        session.search(&variables.fill_dn(dn)?, Scope::Base, &filter, None).await?;
                    Ok(!entries.is_empty())
                }
                Self::InGroupNested { dn, attribute, is_subtree } => {
                    let scope = if *is_subtree { Scope::Subtree } else { Scope::OneLevel };
                    is_nested_member(
                        session,
                        variables.get("user_dn")?,
                        &variables.fill_dn(dn)?,
                        attribute,
                        scope,
                    )
                    .await
                }
                Self::For(cases) => {
                    for (name, value, query) in cases {
                        if is_equal(variables.get(name)?, value, NAMES.contains(&&**name)) {
                            return query.evaluate(session, variables).await;
                        }
                    }
                    Err(Failure::Refused)
                }
                Self::Not(query) => Ok(!query.evaluate(session, variables).await?),
                Self::And(queries) | Self::Or(queries) => {
                    let decisive = matches!(self, Self::Or(_));
                    let mut failure = None;
                    for query in queries {
                        match query.evaluate(session, variables).await {
                            Ok(value) if value == decisive => return Ok(decisive),
                            result => failure = failure.max(result.err()),
                        }
                    }
                    failure.map_or(Ok(!decisive), Err)
                }
                Self::Equals(a, b) => {
                    let (left, right) =
                        (a.values(session, variables).await?, b.values(session, variables).await?);
                    let ignores_case = a.has_name() || b.has_name();
                    Ok(left
                        .iter()
                        .any(|left| right.iter().any(|right| is_equal(left, right, ignores_case))))
                }
                Self::Match(text, expression) => {
                    let expressions = match expression {
                        Text::Pattern(pattern) => vec![variables.fill_expression(pattern)?],
                        Text::Attribute { .. } => expression.values(session, variables).await?,
                    };
                    is_match(&text.values(session, variables).await?, &expressions, text.has_name())
                }
            }
        })
    }
}

fn is_equal(left: &str, right: &str, ignores_case: bool) -> bool {
    left == right || (ignores_case && left.to_lowercase() == right.to_lowercase())
}

fn is_match(texts: &[String], expressions: &[String], ignores_case: bool) -> Result<bool, Failure> {
    for expression in expressions {
        let regex = RegexBuilder::new(expression)
            .case_insensitive(ignores_case)
            .build()
            .map_err(|_| Failure::Refused)?;
        for text in texts {
            if regex.is_match(text).map_err(|_| Failure::Refused)? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Searches the groups of `user`, then theirs, and so on.
async fn is_nested_member(
    session: &mut Session<'_>,
    user: &str,
    group: &str,
    attribute: &str,
    scope: Scope,
) -> Result<bool, Failure> {
    // The directory spells the DN as it does in the results below.
    let entry = session.search(group, Scope::Base, ANY_ENTRY, None).await?.pop();
    let target = entry.ok_or(Failure::Refused)?.dn;
    let (mut members, mut seen) = (vec![user.to_owned()], BTreeSet::new());
    while !members.is_empty() {
        let batch = members.drain(..members.len().min(MEMBERS_PER_SEARCH));
        let terms: Vec<String> =
            batch.map(|dn| format!("({attribute}={})", ldap_escape(dn))).collect();
        let base = &session.config().group_lookup_base;
        let groups = session.search(base, scope, &format!("(|{})", terms.concat()), None).await?;
        members.extend(groups.into_iter().map(|it| it.dn).filter(|dn| seen.insert(dn.clone())));
        if seen.contains(&target) {
            return Ok(true);
        } else if seen.len() > MAX_GROUPS {
            return Err(Failure::Refused);
        }
    }
    Ok(false)
}
