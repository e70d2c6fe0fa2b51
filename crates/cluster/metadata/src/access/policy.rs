//! What a user who is not an administrator may do with a policy.

use model::mqtt::SESSION_QUEUE_PREFIX;
use regex_syntax::hir::Look;
use regex_syntax::hir::literal::Extractor;
use serde_json::{Map, Value};

use super::{Access, Resource, Right};
use crate::arguments;
use crate::objects::policy::{ApplyTo, Policy};
use crate::pattern::Matcher;
use crate::refusal::{Refusal, Result};
use crate::state::State;

/// Stands for the rest of a name, with the usual separators and a letter that no permission spells out.
const ANY_END: &str = "\u{2026}.-_/:\u{2026}";

/// The starts of the names of queues that belong to one user, whatever the permissions are.
const PRIVATE_PREFIXES: [&str; 2] = [SESSION_QUEUE_PREFIX, "amq.gen-"];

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
        let is_private = |name: &String| {
            let can_begin =
                |it: &str| name.strip_suffix(ANY_END).is_some_and(|n| it.starts_with(n));
            PRIVATE_PREFIXES.into_iter().any(|it| name.starts_with(it) || can_begin(it))
        };
        let redirects = policy.definition.keys().any(|key| key.starts_with("dead-letter-"));
        if redirects && names.iter().any(is_private) {
            return Err(refuse("it would redirect exclusive queues or MQTT sessions"));
        }
        let pattern = Matcher::pattern(&policy.pattern).ok();
        let queues =
            || state.queues(&self.vhost).filter(|it| policy.covers_queue(it.kind, &it.name));
        // A policy's routing key also applies to the exchange that a queue's argument names.
        queues()
            .filter(|it| redirects && pattern.as_ref().is_some_and(|p| p.matches(&it.name)))
            .filter_map(|it| arguments::string(&it.arguments, "x-dead-letter-exchange"))
            .try_for_each(|name| self.check_exchange(Right::Write, &name))?;
        // An external backend would be asked about each existing name.
        if let (Some(own), Some(pattern)) = (&self.permission, &pattern) {
            let own = [&own.permission.configure, &own.permission.read];
            if own.iter().all(|it| **it == policy.pattern && !it.is_empty()) {
                return Ok(());
            }
            let exchanges =
                state.exchanges(&self.vhost).filter(|_| policy.apply_to.covers_exchanges());
            let existing = queues().map(|it| &it.name).chain(exchanges.map(|it| &it.name));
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
        for exchange in ["dead-letter-exchange", "alternate-exchange"].into_iter().filter_map(text)
        {
            self.check_exchange(Right::Write, exchange)?;
        }
        match (text("dead-letter-exchange"), text("dead-letter-routing-key")) {
            (Some(exchange), key) => self.check_forwarding(state, exchange, key)?,
            (None, Some(_)) if self.permission.is_none() => {
                return Err(Refusal::access_refused(format!(
                    "the policy of external user '{}' must name the dead-letter-exchange to which \
                     its dead-letter-routing-key applies",
                    self.user.name
                )));
            }
            (None, _) => {}
        }
        // The key also applies to queues whose argument names another exchange.
        if let Some(key) = text("dead-letter-routing-key") {
            for topic in &self.topic_permissions {
                self.check_forwarding(state, &topic.permission.exchange, Some(key))?;
            }
        }
        text("alternate-exchange").map_or(Ok(()), |name| self.check_forwarding(state, name, None))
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
