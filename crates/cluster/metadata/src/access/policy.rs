//! What a user who is not an administrator may do with a policy.

use model::mqtt::SESSION_QUEUE_PREFIX;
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
    /// `has_mqtt` says whether the queues of other users' MQTT sessions may be among that.
    pub fn check_policy_scope(&self, state: &State, policy: &Policy, has_mqtt: bool) -> Result {
        let samples = sample_names(&policy.pattern);
        // An external backend would be asked about each existing name.
        let pattern = self.permission.as_ref().and_then(|_| Matcher::pattern(&policy.pattern).ok());
        let is_matched = |name: &&str| pattern.as_ref().is_some_and(|it| it.matches(name));
        let queues = state.queues(&self.vhost).filter(|it| policy.covers_queue(it.kind, &it.name));
        let queues = queues.map(|it| &*it.name).filter(is_matched);
        let exchanges = state.exchanges(&self.vhost).filter(|_| policy.apply_to.covers_exchanges());
        let exchanges =
            exchanges.map(|it| &*it.name).filter(|it| !it.is_empty()).filter(is_matched);
        let sampled = |is_covered: bool| samples.iter().filter(move |_| is_covered).map(|it| &**it);
        let own =
            self.permission.as_ref().map(|it| [&it.permission.configure, &it.permission.read]);
        let is_own =
            own.is_some_and(|own| own.iter().all(|it| **it == policy.pattern && !it.is_empty()));
        let has_queues = policy.apply_to != ApplyTo::Exchanges;
        let queues = queues.chain(sampled(has_queues)).map(Resource::Queue);
        let exchanges = exchanges.chain(sampled(policy.apply_to.covers_exchanges()));
        let refuse = |reason: &str| {
            Refusal::access_refused(format!(
                "policy '{}' can match objects that user '{}' may not use: {reason}; begin the \
                 pattern with ^ and the start of their names, or ask an administrator",
                policy.name, self.user.name
            ))
        };
        for resource in queues.chain(exchanges.map(Resource::Exchange)).filter(|_| !is_own) {
            for right in [Right::Configure, Right::Read] {
                self.check(right, resource)
                    .map_err(|refusal| refuse(&refusal.text.replace(ANY_END, "*")))?;
            }
        }
        let reaches_sessions = sampled(has_mqtt && has_queues).any(|name| {
            name.starts_with(SESSION_QUEUE_PREFIX)
                || name.strip_suffix(ANY_END).is_some_and(|it| SESSION_QUEUE_PREFIX.starts_with(it))
        });
        let redirects = policy.definition.keys().any(|key| key.starts_with("dead-letter-"));
        let names_exclusive = sampled(has_queues).any(|name| name.starts_with("amq"));
        if (reaches_sessions || names_exclusive) && redirects {
            return Err(refuse(
                "it would redirect the messages of MQTT sessions or exclusive queues",
            ));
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
