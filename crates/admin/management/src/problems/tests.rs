use admin_api::body::health::{ProblemSeverity, UnroutableKey};
use admin_api::view::consumer::{ConsumerActivity, ConsumerInfo};
use admin_api::view::node::{
    CertificateFile, FillingQueue, Listener, ListenerCertificates, NodeStats,
};
use admin_api::view::queue::QueueStats;
use amq_protocol_types::FieldTable;
use metadata::effective::QueueSettings;
use model::counters::MessageCounters;
use model::flow::FlowReason;
use model::holders::{LargestHolder, Report, Usage};
use model::scheduling::{Rate, Scheduling, WaitReason};

use super::backlog::{self, Throughput};
use super::kind::ProblemKind;
use super::rules::{
    DAY_MS, MINUTE_MS, check_node_stats, overdue_messages, stuck_delivery, unconsumed_backlog,
};
use super::{Findings, ProblemExample, command};

const NOW: u64 = 1000 * DAY_MS;

fn minutes_ago(minutes: u64) -> u64 {
    NOW - minutes * MINUTE_MS
}

fn queue(vhost: &str, name: &str) -> ProblemExample {
    ProblemExample { vhost: Some(vhost.to_owned()), ..ProblemExample::named(name) }
}

fn worker() -> ConsumerInfo {
    ConsumerInfo {
        tag: "worker".into(),
        vhost: "/".into(),
        queue: "q".into(),
        ack_required: true,
        exclusive: false,
        prefetch_count: 1,
        arguments: FieldTable::default(),
        activity: ConsumerActivity::Up,
        unsettled: Some(1),
        timeout_ms: None,
        node: "a".into(),
        channel: 1,
        connection_name: "client".into(),
        peer_host: "127.0.0.1".into(),
        peer_port: 1,
        user: "guest".into(),
        user_backend: None,
    }
}

fn node_problems(stats: &NodeStats) -> Vec<ProblemKind> {
    let mut findings = Findings::default();
    check_node_stats(stats, NOW, &mut findings);
    let kinds = findings.0.keys().map(|group| group.kind);
    kinds.filter(|kind| *kind != ProblemKind::PublishersBlocked).collect()
}

#[test]
fn large_clock_differences_are_reported() {
    let problems = |clock_skew_ms, clock_correction_ms| {
        node_problems(&NodeStats { clock_skew_ms, clock_correction_ms, ..NodeStats::default() })
    };
    assert_eq!(problems(4999, -4999), []);
    assert_eq!(problems(-5000, 0), [ProblemKind::ClockSkew]);
    assert_eq!(problems(0, 5000), [ProblemKind::ClockChanged]);
}

#[test]
fn a_queue_that_fills_a_node_is_a_warning_until_its_publishers_are_blocked() {
    let filling = |name: &str, reason, is_held| FillingQueue {
        vhost: "/".into(),
        name: name.into(),
        reason,
        bytes: 3 << 20,
        is_held,
    };
    let filling_queues = vec![
        filling("events", FlowReason::MemoryShortage, false),
        filling("orders", FlowReason::DiskShortage, true),
    ];
    let stats = NodeStats { name: "a".into(), filling_queues, ..NodeStats::default() };
    let mut findings = Findings::default();
    check_node_stats(&stats, NOW, &mut findings);
    let problems = findings.problems(false, |vhost| vhost == "/");
    let expected = [
        ("queue_blocked", ProblemSeverity::Critical, "orders", "disk space"),
        ("queue_filling_node", ProblemSeverity::Warning, "events", "memory"),
    ];
    assert_eq!(problems.len(), expected.len());
    for (problem, (kind, severity, name, resource)) in problems.iter().zip(expected) {
        assert_eq!((problem.kind.as_str(), problem.severity), (kind, severity));
        assert_eq!(problem.object.name.as_deref(), Some(name));
        assert!(problem.cause.contains(&format!("a is running out of {resource}")), "{kind}");
        assert_eq!(problem.examples[0].detail.as_deref(), Some("takes 3 MiB"));
    }
    assert!(findings.problems(false, |_| false).is_empty(), "other virtual hosts see nothing");
}

#[test]
fn backlog_is_reported_between_rare_publishes() {
    let backlog = QueueStats {
        ready: 20,
        oldest_ready_ms: Some(minutes_ago(90)),
        counters: MessageCounters { publish: 20, ..MessageCounters::default() },
        ..QueueStats::default()
    };
    for idle_since_ms in [None, Some(minutes_ago(1)), Some(minutes_ago(59))] {
        let detail = unconsumed_backlog(&QueueStats { idle_since_ms, ..backlog.clone() }, NOW);
        assert_eq!(detail.as_deref(), Some("20 ready, the oldest for 90 min"));
    }
    for harmless in [
        QueueStats { idle_since_ms: Some(minutes_ago(60)), ..backlog.clone() },
        QueueStats { consumers: 1, ..backlog.clone() },
        QueueStats { ready: 9, ..backlog.clone() },
        QueueStats { waiting_for: Some(WaitReason::Paused), ..backlog.clone() },
        // The clock of the queue's node is ahead.
        QueueStats { oldest_ready_ms: Some(NOW + 1), ..backlog.clone() },
        // The messages were recovered after a restart.
        QueueStats { counters: MessageCounters::default(), ..backlog },
    ] {
        assert_eq!(unconsumed_backlog(&harmless, NOW), None, "{harmless:?}");
    }
}

#[test]
fn delayed_messages_are_overdue_after_a_minute() {
    let check = |dead_letters: u64, since_ms: u64| {
        let forwarding_stalled_ms = Some(since_ms);
        let stats = QueueStats { dead_letters, forwarding_stalled_ms, ..QueueStats::default() };
        overdue_messages(&stats, NOW)
    };
    assert_eq!(check(2, minutes_ago(1)).as_deref(), Some("2 due, stalled for 1 min"));
    assert_eq!((check(2, minutes_ago(1) + 1), check(0, minutes_ago(9))), (None, None));
}

#[test]
fn delivery_is_stuck_after_five_minutes_or_a_longer_timeout() {
    let is_stuck = |minutes: u64, timeout_minutes: Option<u64>, activity: ConsumerActivity| {
        let timeout_ms = timeout_minutes.map(|minutes| minutes * MINUTE_MS);
        let consumer = ConsumerInfo { activity, timeout_ms, ..worker() };
        let oldest_unsettled_ms = Some(minutes_ago(minutes));
        let stats = QueueStats { unsettled: 1, oldest_unsettled_ms, ..QueueStats::default() };
        stuck_delivery(&stats, &[consumer], NOW).is_some()
    };
    assert!(!is_stuck(4, None, ConsumerActivity::Up));
    assert!(is_stuck(5, None, ConsumerActivity::Up));
    assert!(!is_stuck(29, Some(30), ConsumerActivity::Up));
    assert!(is_stuck(0, Some(30), ConsumerActivity::TimedOut));
    assert_eq!(stuck_delivery(&QueueStats::default(), &[], NOW), None);
}

#[test]
fn stuck_delivery_names_the_consumer_that_holds_the_most() {
    let leaky =
        ConsumerInfo { tag: "leaky".into(), unsettled: Some(9), prefetch_count: 0, ..worker() };
    let oldest_unsettled_ms = Some(minutes_ago(5));
    let stats = QueueStats { unsettled: 10, oldest_unsettled_ms, ..QueueStats::default() };
    assert_eq!(
        stuck_delivery(&stats, &[leaky, worker()], NOW).as_deref(),
        Some("10 unacknowledged, the oldest for 5 min; consumer 'leaky' holds 9")
    );
}

#[test]
fn capacity_is_reported_from_80_percent() {
    let check = |used| {
        let usage = Usage { used, capacity: 100 };
        let report = Report::new("queues", usage, || Some(LargestHolder::default()));
        node_problems(&NodeStats { capacities: vec![report], ..NodeStats::default() })
    };
    assert_eq!(check(79), []);
    assert_eq!(check(80), [ProblemKind::CapacityLow]);
}

#[test]
fn descriptors_run_out_with_files_or_connections() {
    let check = |fd_used, sockets_used, amqp_socket_limit| {
        let stats = NodeStats { fd_used, fd_total: 1024, ..NodeStats::default() };
        node_problems(&NodeStats { sockets_used, amqp_socket_limit, ..stats })
    };
    assert!(check(600, 550, 704).is_empty());
    assert_eq!(check(900, 0, 704), [ProblemKind::FileDescriptorsLow]);
    assert_eq!(check(750, 704, 704), [ProblemKind::FileDescriptorsExhausted]);
}

#[test]
fn certificate_is_expired_once_the_file_is_unusable() {
    let check = |chain: &[u64], authorities: &[u64]| {
        let file = |dates: &[u64]| CertificateFile { path: None, expires_at_ms: dates.to_vec() };
        let listener =
            Listener { protocol: "amqp/ssl".into(), address: "::".into(), port: 5671, tls: true };
        let certificates = vec![ListenerCertificates {
            listener,
            chain: file(chain),
            authorities: file(authorities),
        }];
        node_problems(&NodeStats { certificates, ..NodeStats::default() })
    };
    let (past, soon, later) = (NOW - 1, NOW + 14 * DAY_MS, NOW + 15 * DAY_MS);
    assert!(check(&[later], &[]).is_empty());
    assert_eq!(check(&[later, soon], &[later]), [ProblemKind::CertificateExpiring]);
    assert_eq!(check(&[later, past], &[later]), [ProblemKind::CertificateExpired]);
    assert_eq!(check(&[later], &[past, later]), [ProblemKind::CertificateExpiring]);
    assert_eq!(check(&[later], &[past]), [ProblemKind::CertificateExpired]);
}

#[test]
fn problems_are_grouped_by_cause_and_sorted_by_severity() {
    let mut findings = Findings::default();
    for number in 0..10_000 {
        findings.add(ProblemKind::QueueMemberDown, "c", queue("/", &number.to_string()));
    }
    findings.add(ProblemKind::QueueMemberDown, "d", queue("/", "a\nb"));
    findings.add(ProblemKind::CertificateExpired, "c", ProblemExample::named("c"));
    let problems = findings.problems(true, |_| true);
    let summaries: Vec<_> =
        problems.iter().map(|problem| (problem.summary.as_str(), problem.examples.len())).collect();
    assert_eq!(
        summaries,
        [
            ("Expired certificate on node 'c'", 1),
            ("A member is down in 10000 queues", 5),
            ("A member is down in queue 'a\u{fffd}b' in vhost '/'", 1),
        ]
    );
}

#[test]
fn commands_quote_hostile_names() {
    let template = ProblemKind::QueueNoLeader.description().command;
    let check = |vhost: &str, name: &str| command(template, Some(&queue(vhost, name)));
    assert_eq!(check("/", "q.1").unwrap(), "leveretctl quorum_status --vhost=/ q.1");
    assert_eq!(
        check("{name}", "a'; $(b)").unwrap(),
        r"leveretctl quorum_status --vhost='{name}' 'a'\''; $(b)'"
    );
    assert_eq!(check("-v", "--url").unwrap(), "leveretctl quorum_status --vhost=-v -- --url");
    assert_eq!(check("/", "a\u{1b}[2J"), None);
    assert_eq!(command(template, None), None);
    let routing_keys = vec![UnroutableKey { routing_key: "-k".into(), near_match: None }];
    let exchange = ProblemExample { routing_keys, ..queue("/", "-x") };
    assert_eq!(command("c {name} {key}", Some(&exchange)).unwrap(), "leveretctl c -- -x -k");
}

#[test]
fn slow_consumers_are_reported_unless_they_catch_up() {
    let check = |age_ms, max_length, counts: [(u64, u64); 2]| {
        let oldest_ready_ms = Some(NOW - age_ms);
        let stats = QueueStats { ready: 1200, oldest_ready_ms, ..QueueStats::default() };
        let settings = QueueSettings { max_length, ..QueueSettings::default() };
        let halves = counts.map(|(published, consumed)| Throughput { published, consumed });
        backlog::describe(&stats, &settings, &halves, &[worker()], NOW)
    };
    assert_eq!(
        check(MINUTE_MS, Some(6000), [(300, 60); 2]).unwrap(),
        "1200 ready, published 10.0/s, consumed 2.0/s; 10 min to drain if publishing stopped; \
         reaches its length limit in 10 min; consumer 'worker' holds 1 with a prefetch count of 1"
    );
    assert!(check(1000, Some(1200), [(300, 0); 2]).unwrap().contains("at its length limit"));
    assert_eq!(check(1000, None, [(300, 60); 2]), None, "the queue is busy, not behind");
    assert_eq!(check(MINUTE_MS, None, [(3000, 60), (0, 60)]), None, "a burst has ended");
}

#[test]
fn consumers_are_not_too_slow_while_a_limit_holds_the_messages() {
    let is_reported = |reason, rate: &str| {
        let (waiting_for, oldest_ready_ms) = (Some(reason), Some(minutes_ago(1)));
        let stats =
            QueueStats { ready: 1200, waiting_for, oldest_ready_ms, ..QueueStats::default() };
        let scheduling = Scheduling { rate: Rate::parse(rate), ..Scheduling::default() };
        let settings = QueueSettings { scheduling, ..QueueSettings::default() };
        let halves = [Throughput { published: 300, consumed: 60 }; 2];
        backlog::describe(&stats, &settings, &halves, &[worker()], NOW).is_some()
    };
    assert!(is_reported(WaitReason::Consumers, "5/s"));
    assert!(!is_reported(WaitReason::Consumers, "2/s"), "the consumers reach the rate");
    assert!(WaitReason::LIMITS.into_iter().all(|reason| !is_reported(reason, "5/s")));
}

#[test]
fn consequences_are_nested_for_users_who_see_their_cause() {
    let (mut findings, root) = (Findings::default(), ProblemKind::NodeUnreachable);
    findings.add_consequence(Some(root), ProblemKind::QueueNoMajority, "", queue("/", "q"));
    for node in ["b", "c"] {
        findings.add(root, "", ProblemExample::named(node));
    }
    let [problem] = &findings.problems(true, |_| true)[..] else { panic!("expected one problem") };
    assert_eq!((problem.count, &*problem.consequences[0].kind), (2, "queue_no_majority"));
    assert_eq!(findings.problems(false, |_| true)[0].kind, "queue_no_majority");
}

#[test]
fn remedies_link_to_headings_of_the_manual() {
    let links = include_str!("kind.rs").split('"').filter(|text| text.contains(".html"));
    for (page, anchor) in links.filter_map(|link| link.split_once(".html")) {
        let path = format!("{}/../../../docs/{page}.md", env!("CARGO_MANIFEST_DIR"));
        let text = std::fs::read_to_string(&path).expect(&path).to_lowercase().replace(',', "");
        assert!(text.replace(' ', "-").contains(&anchor.replace('#', "#-")), "{page}{anchor}");
    }
}
