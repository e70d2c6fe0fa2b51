//! The problems of shovels and federation.

use admin_api::body::federation::FederationState;
use admin_api::body::health::ProblemExample;
use admin_api::links::{LinkKind, LinkState, LinkStatus, SHOVEL, federation};

use super::rules::{Facts, active_alarms, alarm_kind};
use super::{Findings, ProblemKind};

pub(super) fn check(facts: &Facts, findings: &mut Findings) {
    let alarm = active_alarms(&facts.local, &facts.others).first().map(|(_, it)| alarm_kind(it));
    for LinkStatus { vhost, name, kind, progress, .. } in &facts.shovels {
        let is_defined = match kind {
            LinkKind::Shovel => facts.state.parameter(SHOVEL, vhost, name).is_some(),
            LinkKind::StaticShovel(_) => true,
            LinkKind::Federation { .. } => false,
        };
        if !is_defined {
            continue;
        }
        let object = example(vhost, name);
        if progress.skipped > 0 {
            let cause = "The source stream removed messages before the shovel had read them.";
            let example = object.clone().with_detail(format!("{} skipped", progress.skipped));
            findings.add(ProblemKind::ShovelSkippedMessages, cause, example);
        }
        let Some(reason) = &progress.reason else { continue };
        let cause = match progress.state {
            LinkState::Running => "The shovel is connected, but cannot forward its messages.",
            LinkState::Starting | LinkState::Terminated => {
                "The source or the destination of the shovel has failed."
            }
        };
        let root = alarm.filter(|_| progress.state == LinkState::Running);
        let object = object.with_detail(reason.clone());
        findings.add_consequence(root, ProblemKind::ShovelStalled, cause, object);
    }
    for link in &facts.failing_links {
        let root = alarm.filter(|_| link.status == FederationState::Running);
        let detail =
            format!("upstream '{}': {}", link.upstream, link.error.as_deref().unwrap_or_default());
        let object = example(&link.vhost, &link.object()).with_detail(detail);
        findings.add_consequence(
            root,
            ProblemKind::FederationStalled,
            "The link does not forward all messages.",
            object,
        );
    }
    for policy in facts.state.vhosts().flat_map(|vhost| facts.state.policies(&vhost.name)) {
        if let Some((key, value)) = metadata::federation::selection(&policy.definition)
            && federation::upstreams(&facts.state, policy).is_empty()
        {
            let object = example(&policy.vhost, &format!("policy '{}'", policy.name));
            let cause = "The policy selects no upstream of its virtual host.";
            findings.add(
                ProblemKind::FederationStalled,
                cause,
                object.with_detail(format!("{key} is '{value}'")),
            );
        }
    }
}

fn example(vhost: &str, name: &str) -> ProblemExample {
    ProblemExample { vhost: Some(vhost.to_owned()), ..ProblemExample::named(name) }
}
