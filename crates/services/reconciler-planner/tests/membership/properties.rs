//! Property tests that apply successive plans to random clusters.

use reconciler_planner::desired::DesiredState;
use reconciler_planner::dry_run::apply_action;
use reconciler_planner::observed::{Member, MemberStage, ObservedState};
use reconciler_planner::plan::plan;
use reconciler_planner::step::Action;

use crate::fixture::{
    LAST_INDEX, MAX_LAG, MAX_TRANSFER_BYTES, Rng, desired, down, drained, first_step, forgotten,
    member_ids, observed, recorded, update_member, wiped, with_auto_remove, zone,
};

/// A queue in a cluster with random faults.
pub(crate) fn random_state(rng: &mut Rng) -> (DesiredState, ObservedState) {
    let nodes = 1 + rng.below(9);
    let mut members: Vec<u64> = (1..=nodes).filter(|_| rng.one_in(2)).collect();
    if members.is_empty() {
        members.push(1);
    }
    let leader = rng.pick(&members);
    members.sort_by_key(|member| *member != leader);
    let mut observed = observed(nodes, &members);
    crate::fixture::update_nodes(&mut observed, |node| {
        node.zone = rng.pick(&[None, Some(zone("east")), Some(zone("west"))]);
        node.load += rng.below(4);
    });
    let local_id = observed.local_id.0;
    for id in (1..=nodes).filter(|id| *id != local_id) {
        let is_member = members.contains(&id);
        match rng.below(12) {
            0 => observed = forgotten(observed, &[id]),
            1 => observed = down(observed, &[id]),
            2 => observed = drained(observed, &[id]),
            3 if is_member => observed = wiped(observed, id, id + 100),
            4 if is_member => observed = recorded(observed, id, MemberStage::Lost),
            5 if is_member => update_member(&mut observed, id, |member| member.is_voter = false),
            6 if is_member => update_member(&mut observed, id, |member| {
                member.match_index = Some(LAST_INDEX - 100);
            }),
            7 => crate::fixture::update_nodes(&mut observed, |node| {
                node.hosts_queues &= node.id.0 != id;
            }),
            8 if !is_member => observed = recorded(observed, id, MemberStage::Unstarted),
            _ => {}
        }
    }
    if rng.one_in(10) {
        observed.transfer_bytes = MAX_TRANSFER_BYTES + 1;
    }
    let target = rng.below(8);
    (if rng.one_in(2) { desired(target) } else { with_auto_remove(target) }, observed)
}

fn voters(observed: &ObservedState) -> impl Iterator<Item = &Member> {
    observed.members.iter().filter(|member| member.is_voter)
}

pub(crate) fn has_quorum(observed: &ObservedState) -> bool {
    let running = voters(observed).filter(|member| observed.is_running(member)).count();
    running * 2 > voters(observed).count()
}

/// The largest size a group can reach with `free` eligible nodes.
fn max_reachable_size(size: u64, free: u64, target: u64) -> u64 {
    let reach = target.min(size + free);
    let ends_even = reach.is_multiple_of(2) && reach == size + free && reach > size;
    (reach - u64::from(ends_even)).max(size)
}

/// Whether the member is the leader or a running, caught-up voter.
fn is_healthy(observed: &ObservedState, member: &Member) -> bool {
    let caught_up =
        member.match_index.is_some_and(|matched| observed.last_index - matched <= MAX_LAG);
    member.node == observed.local_id || caught_up && member.is_voter && observed.is_running(member)
}

#[test]
fn plans_are_safe_and_converge() {
    let mut rng = Rng(18);
    let (mut converged, mut grown, mut shrunk) = (0, 0, 0);
    for iteration in 0..20_000 {
        let (desired, mut observed) = random_state(&mut rng);
        let context = format!("cluster {iteration}: {desired:?}\n{observed:#?}");
        let initial_size = observed.size();
        let mut steps = 0;
        while let Some(step) = first_step(&desired, &observed) {
            steps += 1;
            assert!(steps <= 20, "did not converge: {context}");
            let had_quorum = has_quorum(&observed);
            let size = observed.size();
            if let Action::Remove { node } | Action::Replace { lost: node, .. } = &step.action {
                assert_ne!(node.id, observed.local_id, "removed the leader: {context}");
                let member = observed.member(node.id).expect("the member exists");
                assert!(!observed.is_running(member), "removed a running member: {context}");
            }
            apply_action(&mut observed, &step.action);
            assert!(!had_quorum || has_quorum(&observed), "{step:?} loses the quorum: {context}");
            let change = observed.size().abs_diff(size);
            let allowed = step.action.target_nodes().count().max(1) as u64;
            assert!(change <= allowed, "{step:?} changed the size by {change}: {context}");
            let is_growth = size == 1 && desired.target.effective() > 2 && !step.is_mandatory();
            assert!(!is_growth || observed.size() != 2, "{step:?} left two voters: {context}");
            let mut unique = member_ids(&observed);
            unique.dedup();
            assert_eq!(unique, member_ids(&observed), "duplicate member: {context}");
        }
        // Any remaining lost member must be explained by a blocker.
        let lost_members: Vec<&Member> = observed
            .members
            .iter()
            .filter(|member| observed.is_lost(member.node) || observed.is_forgotten(member))
            .collect();
        for member in &lost_members {
            let has_reason = !plan(&desired, &observed).blockers.is_empty();
            assert!(has_reason, "{} stays without a reason: {context}", member.node);
        }
        let free = observed.nodes.iter().filter(|node| {
            let is_free = node.is_up && !node.is_drained && node.hosts_queues;
            is_free && observed.member(node.id).is_none()
        });
        let all_healthy = observed.members.iter().all(|member| is_healthy(&observed, member));
        let can_copy = observed.transfer_bytes <= MAX_TRANSFER_BYTES;
        let has_unstarted = observed.unstarted().any(|id| {
            let node = observed.node(id);
            let ready =
                node.is_some_and(|node| node.is_up && !node.is_drained && node.hosts_queues);
            ready && observed.member(id).is_none()
        });
        if all_healthy && can_copy && lost_members.is_empty() {
            assert!(!has_unstarted, "an unstarted member was left out: {context}");
            let max_size = max_reachable_size(
                observed.size(),
                free.count() as u64,
                desired.target.effective(),
            );
            assert_eq!(observed.size(), max_size, "growth stopped early: {context}");
            converged += 1;
        }
        grown += u64::from(observed.size() > initial_size);
        shrunk += u64::from(observed.size() < initial_size);
    }
    assert!(converged > 5_000 && grown > 2_000 && shrunk > 200, "{converged} {grown} {shrunk}");
}

#[test]
fn placement_prefers_zone_then_load_then_hash() {
    let mut world = observed(6, &[1]);
    let zones = ["a", "a", "a", "b", "b", "c"];
    crate::fixture::update_nodes(&mut world, |node| {
        node.zone = Some(zone(zones[usize::try_from(node.id.0 - 1).unwrap()]));
        node.load = [0, 0, 0, 5, 4, 9][usize::try_from(node.id.0 - 1).unwrap()];
    });
    let mut order = Vec::new();
    while let Some(step) = first_step(&desired(5), &world) {
        order.extend(step.action.target_nodes().map(|node| node.0));
        apply_action(&mut world, &step.action);
    }
    // Empty zones come first, each with its least loaded node. Once the zones are level, the least
    // loaded node overall is chosen, and then the smaller zones again.
    assert_eq!((order[..2].to_vec(), order[3]), (vec![5, 6], 4), "{order:?}");
    assert!([2, 3].contains(&order[2]), "{order:?}");
    let mut chosen = [0_u64; 6];
    for queue in 0..600 {
        let mut world = observed(7, &[7]);
        world.queue = model::id::QueueId(queue);
        crate::fixture::update_nodes(&mut world, |node| node.load = 0);
        let step = first_step(&desired(3), &world).expect("a step is planned");
        let node = crate::fixture::added_node(&step.action).expect("the action is an addition");
        assert_eq!(first_step(&desired(3), &world), Some(step), "placement is deterministic");
        chosen[usize::try_from(node - 1).unwrap()] += 1;
    }
    assert!(chosen.iter().all(|count| (60..160).contains(count)), "{chosen:?}");
}
