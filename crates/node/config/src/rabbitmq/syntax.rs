//! The syntax of `rabbitmq.conf`: comments, quotes, `include` and `$(…)`.
//!
//! Errors do not quote a line, which may contain a password.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Assignment, ConfigError, Host, Origin, Outcome, Translation, equivalent_key};
use crate::{files, keys};

/// How deeply includes and substitutions can be nested. This also ends a cycle.
const MAX_DEPTH: usize = 8;
/// The longest value after substitutions, in bytes.
const MAX_VALUE_BYTES: usize = 1 << 20;
/// Stands for `$(` in a value from a file until the substitutions are done. Such a file has no NUL.
const LITERAL: &str = "$\0(";
const CUT: &str = "ends at #, which starts a comment; put the value in single quotes, or put \
                   spaces around the #";

/// Returns the assignments of `files` in their order. Problems are added to `translation`.
pub(super) fn parse(
    files: &[(PathBuf, String)],
    host: &Host,
    translation: &mut Translation,
) -> Vec<Assignment> {
    let mut parser = Parser { assignments: Vec::new(), open: Vec::new(), translation };
    for (path, text) in files {
        parser.add_file(path, text);
    }
    let written = parser.assignments;
    let expand = |Assignment { name, value, origin }: &Assignment| {
        let (name, origin) = (name.clone(), origin.clone());
        match substitute(value, &[&name], &written, host) {
            Ok(it) => return Some(Assignment { name, value: it.replace(LITERAL, "$("), origin }),
            Err(problem) => {
                translation.errors.push(ConfigError::new(origin, format!("{name}: {problem}")));
            }
        }
        None
    };
    written.iter().filter_map(expand).collect()
}

struct Parser<'a> {
    assignments: Vec<Assignment>,
    /// The file that is being parsed, after those that include it.
    open: Vec<PathBuf>,
    translation: &'a mut Translation,
}

impl Parser<'_> {
    fn add_file(&mut self, path: &Path, mut rest: &str) {
        let (shared, mut line) = (Arc::new(path.to_owned()), 1);
        self.open.push(path.to_owned());
        while !rest.is_empty() {
            let origin = Origin::File { path: Arc::clone(&shared), line };
            let after = self.add_statement(path, rest, &origin).unwrap_or_else(|problem| {
                self.translation.errors.push(ConfigError::new(origin, problem));
                split_line(rest).1
            });
            line += rest.split_at(rest.len() - after.len()).0.matches('\n').count();
            rest = after;
        }
        self.open.pop();
    }

    /// Adds what `text` begins with, and returns the lines after it.
    fn add_statement<'t>(
        &mut self,
        path: &Path,
        text: &'t str,
        origin: &Origin,
    ) -> Result<&'t str, String> {
        let (line, next) = split_line(text);
        let code = line.split('#').next().unwrap_or_default().trim();
        if let ["include", pattern] = code.split_whitespace().collect::<Vec<_>>()[..] {
            let included = files::read_included(path, pattern);
            for (path, text) in included.map_err(|it| format!("cannot read {pattern}: {it}"))? {
                if self.open.contains(&path) || self.open.len() > MAX_DEPTH {
                    return Err(format!("{} includes itself", path.display()));
                }
                self.add_file(&path, &text);
            }
            return Ok(next);
        }
        if code.is_empty() {
            return Ok(next);
        }
        let is_allowed = |letter: char| letter.is_alphanumeric() || "._-\\/@:".contains(letter);
        let name = code.split_once('=').map(|(name, _)| name.trim());
        let name = name.filter(|name| !name.is_empty() && name.chars().all(is_allowed));
        let name = name.ok_or("expected KEY = VALUE or a comment that starts with #")?;
        let written = text.split_once('=').unwrap_or_default().1.trim_start_matches([' ', '\t']);
        let (value, next) = if let Some(quoted) = split_quoted(written) {
            quoted
        } else {
            if let Some((before, comment)) = line.split_once('#') {
                let is_cut = !before.ends_with([' ', '\t']);
                let key = keys::find(equivalent_key(name).unwrap_or(name));
                if key.is_some_and(|key| key.secret) && (is_cut || !comment.starts_with(' ')) {
                    return Err(format!("{name} {CUT}"));
                } else if is_cut {
                    self.translation.add_notice(name, origin, Outcome::Warning(CUT));
                }
            }
            (code.split_once('=').unwrap_or_default().1.trim(), next)
        };
        let value = match value.strip_prefix("$(<").and_then(|it| it.strip_suffix(')')) {
            Some(file) => runtime::text::read(path.with_file_name("").join(file))
                .map(|text| text.trim().replace("$(", LITERAL))
                .map_err(|error| format!("{name}: cannot read {file}: {error}"))?,
            None if value.starts_with("encrypted:") => {
                return Err(format!("{name}: encrypted values are not supported; use $(<FILE)"));
            }
            None => value.to_owned(),
        };
        self.assignments.push(Assignment { name: name.to_owned(), value, origin: origin.clone() });
        Ok(next)
    }
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

/// Splits a value in `'''` or `'` from the lines after it. Double quotes are part of a value.
fn split_quoted(text: &str) -> Option<(&str, &str)> {
    let quote = if text.starts_with("'''") { "'''" } else { "'" };
    let (mut value, after) = text.strip_prefix(quote)?.split_once(quote)?;
    if quote.len() > 1 {
        value = value.strip_prefix('\n').unwrap_or(value);
        value = value.strip_suffix('\n').unwrap_or(value);
    }
    let (end, next) = split_line(after);
    end.split('#').next()?.trim().is_empty().then_some((value, next))
}

/// Replaces each `$(NAME)` with the value of that key, or else of that environment variable. `open`
/// are the keys whose values are being substituted.
fn substitute(
    mut text: &str,
    open: &[&str],
    all: &[Assignment],
    host: &Host,
) -> Result<String, String> {
    let mut result = String::new();
    while let Some((before, rest)) = text.split_once("$(")
        && let Some((name, after)) = rest.split_once(')')
    {
        let name = name.trim();
        if open.contains(&name) || open.len() > MAX_DEPTH || result.len() > MAX_VALUE_BYTES {
            return Err(format!("$({name}) refers to itself, or to too many other keys"));
        }
        let missing = || format!("the environment variable {name} is not set");
        result += before;
        result += &match all.iter().rfind(|it| it.name == name) {
            Some(key) => substitute(&key.value, &[open, &[name]].concat(), all, host)?,
            None => host.variables.get(name).ok_or_else(missing)?.clone(),
        };
        text = after;
    }
    Ok(result + text)
}
