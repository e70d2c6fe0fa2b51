//! Finds what needs an operator's attention. Performs no I/O.
//!
//! ```text
//!  facts ── rules ── findings, grouped by cause ── filter by user ── problems
//! ```

pub(crate) mod backlog;
mod copies;
pub(crate) mod discards;
pub(crate) mod kind;
mod links;
pub(crate) mod replicas;
pub(crate) mod rules;
mod scheduling;
pub(crate) mod stop;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use admin_api::body::health::{
    Problem, ProblemExample, ProblemObject, ProblemObjectType, ProblemSeverity,
};

use self::kind::ProblemKind;

const MAX_EXAMPLES: usize = 5;
const MAX_CONSEQUENCES: usize = 50;

/// The affected objects by group, before they are filtered for a user.
#[derive(Debug, Default)]
pub(crate) struct Findings(BTreeMap<Group, Vec<ProblemExample>>);

/// The properties that the objects of one problem share.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    /// The problem of which this is a consequence. `None` sorts first.
    root: Option<ProblemKind>,
    severity: ProblemSeverity,
    kind: ProblemKind,
    cause: String,
}

impl Findings {
    /// Objects with the same `kind` and `cause` form one problem, so `cause` must not name a queue
    /// or contain its statistics.
    fn add(&mut self, kind: ProblemKind, cause: impl Into<String>, object: ProblemExample) {
        self.add_consequence(None, kind, cause, object);
    }

    /// Like [`Self::add`]. A user who sees the problem `root` finds this one among its consequences.
    fn add_consequence(
        &mut self,
        root: Option<ProblemKind>,
        kind: ProblemKind,
        cause: impl Into<String>,
        object: ProblemExample,
    ) {
        let group =
            Group { root, severity: kind.description().severity, kind, cause: cause.into() };
        self.0.entry(group).or_default().push(object);
    }

    /// The findings about one queue.
    pub(crate) fn of_queue(&self, vhost: &str, name: &str) -> Self {
        let is_queue = |it: &&ProblemExample| it.vhost.as_deref() == Some(vhost) && it.name == name;
        let groups = self.0.iter().filter_map(|(group, objects)| {
            let object = objects.iter().find(is_queue)?.clone();
            let is_about_queues = group.kind.description().object == ProblemObjectType::Queue;
            is_about_queues.then(|| (group.clone(), vec![object]))
        });
        Self(groups.collect())
    }

    /// The problems that a user may see, most severe first. The caller must remove the routing keys
    /// that the user may not read.
    ///
    /// A monitoring user gets all problems, but only the names of queues in virtual hosts that pass
    /// `can_view_vhost`. Other users get only the problems of those queues, and learn whether
    /// publishers are blocked.
    pub(crate) fn problems(
        &self,
        is_monitor: bool,
        can_view_vhost: impl Fn(&str) -> bool,
    ) -> Vec<Problem> {
        let mut problems: Vec<(ProblemKind, Problem)> = Vec::new();
        for (Group { root, kind, cause, .. }, objects) in &self.0 {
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
            if count == 0 {
                continue;
            }
            let examples = visible().take(MAX_EXAMPLES).cloned().collect();
            let problem = describe(*kind, cause, count, examples);
            match root.and_then(|root| problems.iter_mut().find(|(kind, _)| *kind == root)) {
                Some((_, root)) if root.consequences.len() < MAX_CONSEQUENCES => {
                    root.consequences.push(problem);
                }
                _ => problems.push((*kind, problem)),
            }
        }
        problems.sort_by_key(|(kind, problem)| (problem.severity, *kind));
        problems.into_iter().map(|(_, problem)| problem).collect()
    }
}

fn describe(
    kind: ProblemKind,
    cause: &str,
    count: usize,
    mut examples: Vec<ProblemExample>,
) -> Problem {
    let description = kind.description();
    let noun = description.object;
    let is_cluster = description.object == ProblemObjectType::Cluster;
    if is_cluster {
        examples.clear();
    }
    let only = examples.first().filter(|_| count == 1);
    let subject = match only {
        Some(ProblemExample { vhost: Some(vhost), name, .. })
            if noun != ProblemObjectType::Vhost =>
        {
            format!("{noun} '{name}' in vhost '{vhost}'")
        }
        Some(ProblemExample { name, .. }) => format!("{noun} '{name}'"),
        None if is_cluster => "the cluster".to_owned(),
        None if count == 1 => format!("1 {noun}"),
        None => format!("{count} {noun}s"),
    };
    Problem {
        kind: kind.to_string(),
        severity: description.severity,
        object: ProblemObject {
            kind: description.object,
            vhost: only.and_then(|only| only.vhost.clone()),
            name: only.map(|only| only.name.clone()),
        },
        count,
        summary: format!("{} {}", description.title, subject.replace(char::is_control, "\u{fffd}")),
        cause: cause.to_owned(),
        remedy: description.remedy.to_owned(),
        command: command(description.command, examples.first()),
        manual: format!("docs/{}", kind.manual_page()),
        consequences: Vec::new(),
        examples,
    }
}

/// Fills `{vhost}`, `{name}` and `{key}` of a command template. Returns `None` if a value is missing,
/// or if it contains a control character, which could not be displayed and pasted safely.
pub(crate) fn command(template: &str, object: Option<&ProblemExample>) -> Option<String> {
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
            "key}" => object?.routing_keys.first()?.routing_key.as_str(),
            _ => object?.name.as_str(),
        };
        if value.contains(char::is_control) {
            return None;
        }
        if prefix.is_empty() && value.starts_with('-') && !words.iter().any(|word| word == "--") {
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
