//! Permission checks for the policies of users who are not administrators.

use regex_syntax::hir::Look;
use regex_syntax::hir::literal::Extractor;
use serde_json::{Map, Value};

use super::{Access, Resource, Right};
use crate::objects::policy::{ApplyTo, Policy};
use crate::pattern::Matcher;
use crate::refusal::{Refusal, Result};
use crate::state::State;

/// Stands for the rest of a name, with the usual separators and a letter that no permission spells out.
const ANY_END: &str = "\u{2026}.-_/:\u{2026}";

impl Access {
    /// Checks that the user may configure and read everything that `policy` can match, now or later.
    pub fn check_policy_scope(&self, state: &State, policy: &Policy) -> Result {
        let refuse = |reason: &str| {
            Refusal::access_refused(format!(
                "policy '{}' can match objects that user '{}' may not use: {reason}; begin the \
                 pattern with ^ and the start of their names, or ask an administrator",
                policy.name, self.user.name
            ))
        };
        let mut names = sample_names(&policy.pattern);
        let pattern = Matcher::pattern(&policy.pattern).ok();
        // An external backend would be asked about each existing name.
        if let (Some(own), Some(pattern)) = (&self.permission, &pattern) {
            let own = [&own.permission.configure, &own.permission.read];
            if own.iter().all(|it| **it == policy.pattern && !it.is_empty()) {
                return Ok(());
            }
            let exchanges =
                state.exchanges(&self.vhost).filter(|_| policy.apply_to.covers_exchanges());
            let queues =
                state.queues(&self.vhost).filter(|it| policy.covers_queue(it.kind, &it.name));
            let existing = queues.map(|it| &it.name).chain(exchanges.map(|it| &it.name));
            let exclusions = own.into_iter().filter(|it| it.contains("(?!"));
            let excluded = exclusions.flat_map(|it| sample_names(&it.replace("(?!", "(?:")));
            let others =
                existing.filter(|it| !it.is_empty()).map(ToString::to_string).chain(excluded);
            names.extend(others.filter(|name| pattern.matches(name)));
        }
        let queues = names
            .iter()
            .filter(|_| policy.apply_to != ApplyTo::Exchanges)
            .map(|it| Resource::Queue(it));
        let exchanges = names.iter().filter(|_| policy.apply_to.covers_exchanges());
        let resources = queues.chain(exchanges.map(|it| Resource::Exchange(it)));
        for (resource, right) in
            resources.flat_map(|it| [(it, Right::Configure), (it, Right::Read)])
        {
            self.check(right, resource).map_err(|it| refuse(&it.text.replace(ANY_END, "*")))?;
        }
        Ok(())
    }

    /// Checks that the user may publish to the exchanges that a policy definition names.
    pub fn check_policy_targets(&self, state: &State, definition: &Map<String, Value>) -> Result {
        let text = |key: &str| definition.get(key).and_then(Value::as_str);
        if text("dead-letter-routing-key").is_some() && text("dead-letter-exchange").is_none() {
            return Err(Refusal::access_refused(format!(
                "the policy of user '{}' must name the dead-letter-exchange to which its \
                 dead-letter-routing-key applies",
                self.user.name
            )));
        }
        for exchange in ["dead-letter-exchange", "alternate-exchange"].into_iter().filter_map(text)
        {
            self.check_exchange(Right::Write, exchange)?;
            // A queue's argument can replace the policy's routing key with any other.
            self.check_forwarding(state, exchange, None)?;
        }
        Ok(())
    }
}

/// Names that stand for all that `pattern` matches: its possible beginnings, followed by
/// [`ANY_END`] unless the name ends there.
fn sample_names(pattern: &str) -> Vec<String> {
    let samples = || {
        let tree = regex_syntax::parse(pattern).ok()?;
        let properties = tree.properties();
        properties.look_set_prefix().contains(Look::Start).then_some(())?;
        let is_closed = properties.look_set_suffix().contains(Look::End);
        let prefixes = Extractor::new().extract(&tree);
        let names = prefixes.literals()?.iter().map(|prefix| {
            let end = if is_closed && prefix.is_exact() { "" } else { ANY_END };
            format!("{}{end}", String::from_utf8_lossy(prefix.as_bytes()))
        });
        Some(names.collect())
    };
    samples().unwrap_or_else(|| vec![ANY_END.to_owned()])
}
