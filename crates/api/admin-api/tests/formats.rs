//! Golden tests of the administrative requests and responses that nodes exchange.
#![cfg(test)]

#[path = "../../../cluster/metadata/src/tests/examples.rs"]
mod examples;
#[path = "../../../../tests/golden/messages.rs"]
mod golden;

use std::fmt::Debug;

use admin_api::body::cluster::DrainReport;
use admin_api::browse::BrowseError;
use admin_api::delayed::DelayedPage;
use admin_api::links::LinkStatus;
use admin_api::member_health::NodeProgress;
use admin_api::members::MemberChangeResult;
use admin_api::moves::MoveStatus;
use admin_api::request::AdminRequest;
use admin_api::stats_query::StatsQuery;
use admin_api::view::config::{ConfigSetting, ReloadReport};
use admin_api::view::discards::SeriesReport;
use admin_api::view::log::LogEvent;
use admin_api::view::raft::RaftMember;
use admin_api::view::reconciliation::{PlanReport, ReconciliationReport};
use admin_api::view::report::NodeReport;
use journal_activation::status::{NodeAbandonedJournals, NodeCopies};
use message::tap::TapBatch;
use model::groups::{GroupList, MemberPage};
use model::refusal::Refusal;
use model::unacknowledged::UnacknowledgedPage;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, from_slice as decode};

fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap()
}

/// Whether `new` equals `old` apart from additional fields.
fn is_extension(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => {
            old.iter().all(|(key, old)| new.get(key).is_some_and(|new| is_extension(new, old)))
        }
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| is_extension(new, old))
        }
        _ => new == old,
    }
}

/// Asserts that the stored messages decode, and that encoding them again preserves every field.
fn assert_compatible<T: Debug + Serialize + DeserializeOwned>(file: &str) {
    let lines = golden::name_samples(&examples::examples::<T>(), |value| encode(value).into());
    for (name, bytes) in golden::load(file, &lines) {
        let value: T = decode(&bytes).unwrap_or_else(|error| panic!("{file}: {name}: {error}"));
        let old: Value = decode(&bytes).unwrap();
        let new: Value = decode(&encode(&value)).unwrap();
        assert!(is_extension(&new, &old), "{file}: {name} changed from {old} to {new}");
    }
}

#[test]
fn requests_match_golden() {
    assert_compatible::<AdminRequest>("admin-requests");
}

/// A node of 0.4.0 refuses a query with any other field.
#[test]
fn queries_for_version_1_have_only_its_fields() {
    let known = "channels connections consumers exchanges for_tenant head_timestamps members nodes \
                 only_queue only_queues queue_sums queues";
    for query in examples::examples::<StatsQuery>() {
        let sent = serde_json::to_value(query.for_version_1()).unwrap();
        for field in sent.as_object().unwrap().keys() {
            assert!(known.split(' ').any(|it| it == field), "{field}");
        }
    }
}

#[test]
fn responses_match_golden() {
    assert_compatible::<Result<(), Refusal>>("admin-outcomes");
    assert_compatible::<NodeReport>("admin-statistics");
    assert_compatible::<RaftMember>("admin-member-status");
    assert_compatible::<MemberChangeResult>("admin-member-changes");
    assert_compatible::<NodeProgress>("admin-progress");
    assert_compatible::<BrowseError>("admin-browse-errors");
    assert_compatible::<DrainReport>("admin-drain");
    assert_compatible::<ReconciliationReport>("admin-reconciliation");
    assert_compatible::<PlanReport>("admin-reconciliation-plans");
    assert_compatible::<NodeCopies>("admin-journal-copies");
    assert_compatible::<NodeAbandonedJournals>("admin-abandoned-journals");
    assert_compatible::<LinkStatus>("admin-shovels");
    assert_compatible::<UnacknowledgedPage>("admin-unacknowledged");
    assert_compatible::<GroupList>("admin-groups");
    assert_compatible::<MemberPage>("admin-group-members");
    assert_compatible::<DelayedPage>("admin-delayed");
    assert_compatible::<MoveStatus>("admin-moves");
    assert_compatible::<TapBatch>("admin-taps");
    assert_compatible::<LogEvent>("admin-log-events");
    assert_compatible::<SeriesReport>("admin-discards");
    assert_compatible::<ConfigSetting>("admin-config");
    assert_compatible::<ReloadReport>("admin-reloads");
}

#[test]
fn statistics_ignore_unknown_fields() {
    let known = encode(&examples::examples::<NodeReport>()[0]);
    // The added value is also a valid entry of the maps of virtual hosts.
    let extended = String::from_utf8_lossy(&known).replace("{\"", "{\"added\":{},\"");
    let mut report: NodeReport = decode(extended.as_bytes()).unwrap();
    report.vhosts.remove("added");
    report.vhost_bytes.remove("added");
    report.idle_clients.remove("added");
    assert_eq!(encode(&report), known);
}
