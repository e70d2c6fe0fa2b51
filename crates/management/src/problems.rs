//! Finds what needs an operator's attention. Performs no I/O.
//!
//! ```text
//!  facts ── rules ── findings, grouped by cause ── filter by user ── problems
//! ```

pub(crate) mod kind;
pub(crate) mod replicas;
pub(crate) mod rules;
pub(crate) mod stop;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use metadata::objects::queue::Queue;
use serde::Serialize;
use utoipa::ToSchema;

use self::kind::{ProblemKind, ProblemObjectType, ProblemSeverity};

const MAX_EXAMPLES: usize = 5;

/// A condition that affects one object, or several objects for the same reason.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct Problem {
    kind: ProblemKind,
    pub(crate) severity: ProblemSeverity,
    object: ProblemObject,
    /// The number of affected objects.
    count: usize,
    /// Up to five of the affected objects that the user may see.
    examples: Vec<ProblemExample>,
    /// One line of text.
    summary: String,
    cause: String,
    remedy: &'static str,
    /// A `leveretctl` command for the first example that helps to investigate or fix the problem,
    /// quoted for a POSIX shell.
    command: Option<String>,
}

/// The subject of a problem.
#[derive(Debug, Serialize, ToSchema)]
struct ProblemObject {
    #[serde(rename = "type")]
    kind: ProblemObjectType,
    /// Null unless `name` is that of a queue or shovel.
    vhost: Option<String>,
    /// Null for the cluster, for several objects, and for a queue that the user may not see.
    name: Option<String>,
}

/// An affected object.
#[derive(Debug, Clone, Default, Serialize, ToSchema)]
struct ProblemExample {
    /// Null unless the object is a queue or shovel.
    vhost: Option<String>,
    name: String,
    /// Facts that apply only to this object, as text.
    detail: Option<String>,
}

impl ProblemExample {
    fn named(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    fn queue(queue: &Queue) -> Self {
        Self { vhost: Some(queue.vhost.to_string()), ..Self::named(&queue.name) }
    }

    fn with_detail(self, detail: String) -> Self {
        Self { detail: Some(detail), ..self }
    }
}

/// The affected objects by severity, kind and cause, before they are filtered for a user.
#[derive(Debug, Default)]
pub(crate) struct Findings(BTreeMap<(ProblemSeverity, ProblemKind, String), Vec<ProblemExample>>);

impl Findings {
    /// Objects with the same `kind` and `cause` form one problem, so `cause` must not name a queue
    /// or contain its statistics.
    fn add(&mut self, kind: ProblemKind, cause: impl Into<String>, object: ProblemExample) {
        self.0.entry((kind.description().severity, kind, cause.into())).or_default().push(object);
    }

    /// The problems that a user may see, most severe first.
    ///
    /// A monitoring user gets all problems, but only the names of queues in virtual hosts that pass
    /// `can_view_vhost`. Other users get only the problems of those queues, and learn whether
    /// publishers are blocked.
    pub(crate) fn problems(
        &self,
        is_monitor: bool,
        can_view_vhost: impl Fn(&str) -> bool,
    ) -> Vec<Problem> {
        let mut problems = Vec::new();
        for ((_, kind, cause), objects) in &self.0 {
            let is_visible = |object: &&ProblemExample| match &object.vhost {
                Some(vhost) => can_view_vhost(vhost),
                None => is_monitor,
            };
            let visible = || objects.iter().filter(is_visible);
            let count = match kind {
                // Monitoring users see the alarms themselves.
                ProblemKind::PublishersBlocked => usize::from(!is_monitor),
                _ if is_monitor => objects.len(),
                _ => visible().count(),
            };
            if count > 0 {
                let examples = visible().take(MAX_EXAMPLES).cloned().collect();
                problems.push(Problem::new(*kind, cause, count, examples));
            }
        }
        problems
    }
}

impl Problem {
    pub(crate) fn concerns_shovels(&self) -> bool {
        self.object.kind == ProblemObjectType::Shovel
    }

    fn new(
        kind: ProblemKind,
        cause: &str,
        count: usize,
        mut examples: Vec<ProblemExample>,
    ) -> Self {
        let description = kind.description();
        let noun = description.object.as_str();
        let is_cluster = description.object == ProblemObjectType::Cluster;
        if is_cluster {
            examples.clear();
        }
        let only = examples.first().filter(|_| count == 1);
        let subject = match only {
            Some(ProblemExample { vhost: Some(vhost), name, .. }) => {
                format!("{noun} '{name}' in vhost '{vhost}'")
            }
            Some(ProblemExample { name, .. }) => format!("{noun} '{name}'"),
            None if is_cluster => "the cluster".to_owned(),
            None if count == 1 => format!("1 {noun}"),
            None => format!("{count} {noun}s"),
        };
        Self {
            kind,
            severity: description.severity,
            object: ProblemObject {
                kind: description.object,
                vhost: only.and_then(|only| only.vhost.clone()),
                name: only.map(|only| only.name.clone()),
            },
            count,
            summary: format!(
                "{} {}",
                description.title,
                subject.replace(char::is_control, "\u{fffd}")
            ),
            cause: cause.to_owned(),
            remedy: description.remedy,
            command: command(description.command, examples.first()),
            examples,
        }
    }
}

/// Fills `{vhost}` and `{name}` of a command template. Returns `None` if a value is missing, or if
/// it contains a control character, which could not be displayed and pasted safely.
fn command(template: &str, object: Option<&ProblemExample>) -> Option<String> {
    if template.is_empty() {
        return None;
    }
    let mut words = vec!["leveretctl".to_owned()];
    for word in template.split(' ') {
        let Some((prefix, placeholder)) = word.split_once('{') else {
            words.push(word.to_owned());
            continue;
        };
        let value = match placeholder {
            "vhost}" => object?.vhost.as_deref()?,
            _ => object?.name.as_str(),
        };
        if value.contains(char::is_control) {
            return None;
        }
        if prefix.is_empty() && value.starts_with('-') {
            words.push("--".to_owned());
        }
        words.push(format!("{prefix}{}", shell_quote(value)));
    }
    Some(words.join(" "))
}

fn shell_quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "@/._-".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
