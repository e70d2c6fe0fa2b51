//! Finds discards that are probably unintended, and dead letter exchanges that would cause them.

use std::collections::{BTreeMap, BTreeSet};

use admin_api::body::health::UnroutableKey;
use admin_api::view::discards::{DiscardQuery, SeriesReport};
use metadata::objects::exchange::ExchangeKind;
use metadata::routes::content::NoContent;
use metadata::routes::near_match::{Difference, NearMatch};
use metadata::routes::targets::RouteSet;
use metadata::state::State;
use model::discards::DiscardReason::{
    DeadLetterCycle, DeadLetterRefused, DeadLetterUnroutable, DelayedUnroutable, DeliveryLimit,
    Unroutable,
};
use model::discards::{DiscardReason, DiscardSeries, Source};

use super::kind::ProblemKind;
use super::rules::{DAY_MS, Facts, MINUTE_MS, format_duration};
use super::{Findings, ProblemExample};

const HOUR_MS: u64 = 60 * MINUTE_MS;
/// How long a problem lasts after its last discard, unless its cause is seen to be fixed.
const RECENT_MS: u64 = DiscardSeries::RUN_GAP.0;
/// Fewer unroutable messages are reported only if their key seems misspelt.
const MIN_UNROUTABLE: u64 = 3;
const MAX_EXAMINED_KEYS: usize = 10;
const MAX_SHOWN_KEYS: usize = 3;
/// The routing steps of one assessment for exchanges, and again for queues.
const MAX_STEPS: usize = 4_000_000;
const DEAD_LETTERS: [DiscardReason; 3] = [DeadLetterUnroutable, DeadLetterCycle, DeadLetterRefused];

/// Selects the discards that the rules examine.
pub(crate) fn query() -> DiscardQuery {
    let reasons = [[DeliveryLimit, Unroutable, DelayedUnroutable], DEAD_LETTERS].concat();
    DiscardQuery { reasons, max_messages: MAX_EXAMINED_KEYS, ..DiscardQuery::default() }
}

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    let (mut by_queue, mut budget) = (BTreeMap::new(), MAX_STEPS);
    for series in &facts.discards {
        // Poison messages are rare, and the remedy ends their problem at once.
        let duration = if series.reason == DeliveryLimit { HOUR_MS } else { RECENT_MS };
        let cause = match series.reason {
            _ if facts.now_ms.saturating_sub(series.last_at) >= duration => continue,
            Unroutable => "Published messages reach no queue.",
            DelayedUnroutable => "Delayed messages reach no queue when they are due.",
            reason => {
                by_queue.insert((&*series.vhost, series.source.name().as_str(), reason), series);
                continue;
            }
        };
        if let Some(object) = unroutable_messages(facts, series, &mut budget) {
            findings.add(ProblemKind::MessagesUnroutable, cause, object);
        }
    }
    budget = MAX_STEPS;
    for (queue, _) in &facts.queues {
        if queue.is_internal() || !queue.kind.capabilities().destructive_reads {
            continue;
        }
        let recent = |reason| by_queue.get(&(&*queue.vhost, &*queue.name, reason)).copied();
        let settings = facts.state.effective_queue(queue);
        let Some(exchange) = settings.dead_letter_exchange.as_deref() else {
            if let Some((series, limit)) = recent(DeliveryLimit).zip(settings.delivery_limit) {
                let cause = "Messages keep failing, and the queue has no dead letter exchange.";
                let detail = format!("limit {limit}; {}", describe(series, facts.now_ms));
                let object = ProblemExample::queue(queue).with_detail(detail);
                findings.add(ProblemKind::DeliveryLimitDiscards, cause, object);
            }
            continue;
        };
        let key = settings.dead_letter_routing_key.as_deref();
        let [unroutable, cycle, refused] = DEAD_LETTERS.map(recent);
        let cause =
            missing_route(&facts.state, &queue.vhost, exchange, key, unroutable, &mut budget)
                .or(cycle.and(Some("Dead letters would return to a queue that they have left.")))
                .or(refused.and(Some("A target queue is full and refuses dead letters.")));
        let Some(cause) = cause else { continue };
        let mut parts = vec![format!("exchange '{}'", display_name(exchange))];
        parts.extend(key.map(|key| format!("routing key '{key}'")));
        parts.extend(unroutable.or(cycle).or(refused).map(|it| describe(it, facts.now_ms)));
        let object = ProblemExample::queue(queue).with_detail(parts.join("; "));
        findings.add(ProblemKind::DeadLettersUndeliverable, cause, object);
    }
}

/// Says why dead letters with the configured `key`, or those in `dropped`, would reach no queue now.
fn missing_route(
    state: &State,
    vhost: &str,
    exchange: &str,
    key: Option<&str>,
    dropped: Option<&SeriesReport>,
    budget: &mut usize,
) -> Option<&'static str> {
    let routes = state.routes().vhost(vhost)?;
    let Some(first) = routes.exchange(exchange) else {
        return Some("The dead letter exchange does not exist.");
    };
    let alternate = first.alternate.as_deref().and_then(|name| routes.exchange(name));
    if alternate.is_none() && !state.has_bindings(vhost, exchange) {
        return Some("The dead letter exchange has no bindings.");
    }
    // Headers are unknown, so where they matter, only a discard shows that a route is missing.
    let mut fails = |key: &str| {
        if *budget == 0 {
            return dropped.is_some();
        }
        let result = routes.route(first, key, &NoContent, &mut RouteSet::new());
        *budget = budget.saturating_sub(result.steps);
        !result.matched && (result.depends_only_on_keys || dropped.is_some())
    };
    let is_missing = if let Some(key) = key {
        fails(key)
    } else {
        let messages = &dropped?.messages;
        messages.is_empty() || messages.iter().any(|message| fails(&message.routing_key))
    };
    is_missing.then_some("The dead letter exchange routes the dead letters to no queue.")
}

/// Describes the exchange of `series` if its messages are still unroutable and that seems a mistake.
fn unroutable_messages(
    Facts { state, now_ms, .. }: &Facts,
    series: &SeriesReport,
    budget: &mut usize,
) -> Option<ProblemExample> {
    let (vhost, age) = (&series.vhost, |at: u64| now_ms.saturating_sub(at));
    let name = match &series.source {
        Source::Exchange(name) => name.as_str(),
        Source::Queue(name) => state.queue(vhost, name)?.delayed_exchange.as_deref()?,
    };
    // A job that has run every hour for days starts a run each time, but is not new.
    let is_new = series.run_count >= MIN_UNROUTABLE
        && age(series.run_started_at) < HOUR_MS
        && (age(series.first_at) < DAY_MS || series.run_count > series.count / 2);
    // It is normal for a broadcast or an MQTT topic to have no subscriber.
    let max_difference = match state.exchange(vhost, name)?.routing_kind() {
        ExchangeKind::Fanout | ExchangeKind::FederationUpstream => return None,
        _ if !is_new => Difference::Misspelt,
        _ if name == "amq.topic" => Difference::Similar,
        _ => Difference::Other,
    };
    let (mut seen, mut keys) = (BTreeSet::new(), Vec::new());
    let recent = series.messages.iter().filter(|message| age(message.at) < RECENT_MS);
    // A reply to a client that has left names its deleted, server-named queue.
    let sampled = recent.map(|it| it.routing_key.as_str()).filter(|it| !it.starts_with("amq.gen-"));
    for key in sampled.filter(|key| seen.insert(*key)).take(MAX_EXAMINED_KEYS) {
        let mut closest = None;
        if *budget > 0 {
            // Only a share, so that one large exchange leaves steps for the others.
            let near = state.near_matches(vhost, name, &[key], &NoContent, *budget / 8)?;
            *budget = budget.saturating_sub(near.steps);
            if near.is_routed {
                continue;
            }
            closest = near.matches.into_iter().next();
        }
        let difference = closest.as_ref().map_or(Difference::Other, |it| it.difference);
        let near_match = closest.map(|NearMatch { binding, reasons, .. }| {
            let (to, pattern) = (&binding.destination, &binding.routing_key);
            format!("'{pattern}' to {} '{}': {}", to.type_name(), to.name(), reasons.join("; "))
        });
        if difference <= max_difference {
            keys.push((difference, UnroutableKey { routing_key: key.to_owned(), near_match }));
        }
    }
    keys.sort_by_key(|(difference, _)| *difference);
    let unbound = if state.has_bindings(vhost, name) { "" } else { "no bindings; " };
    (!keys.is_empty()).then(|| ProblemExample {
        vhost: Some(vhost.clone()),
        name: display_name(name).to_owned(),
        detail: Some(format!("{unbound}{}", describe(series, *now_ms))),
        routing_keys: keys.into_iter().take(MAX_SHOWN_KEYS).map(|(_, key)| key).collect(),
    })
}

fn describe(series: &SeriesReport, now_ms: u64) -> String {
    let age = format_duration(now_ms.saturating_sub(series.last_at));
    format!("{} dropped, the last {age} ago", series.run_count)
}

fn display_name(exchange: &str) -> &str {
    if exchange.is_empty() { "amq.default" } else { exchange }
}
