//! Tests for the reporting of blockers.

use reconciler_planner::blocker::Blocker;
use reconciler_planner::plan::plan;

use crate::fixture::{blocker_messages, desired, down, forgotten, observed};

#[test]
fn each_blocker_is_reported_once() {
    let world = forgotten(down(observed(4, &[1, 2, 3]), &[2]), &[3]);
    assert_eq!(
        blocker_messages(&desired(5), &world),
        [
            "the member on n3 is kept: its node was forgotten, and auto_remove is off",
            "3 of 5 members; adding the only eligible node would make the size even",
            "cannot grow: the member on n2 is down",
        ]
    );
    let kinds: Vec<&str> = plan(&desired(5), &world).blockers.iter().map(Blocker::kind).collect();
    assert_eq!(kinds, ["node_forgotten", "even_size", "member_down"]);
}

#[test]
fn unnamed_node_is_shown_by_id() {
    let mut world = forgotten(observed(3, &[1, 2, 3]), &[3]);
    crate::fixture::update_member(&mut world, 3, |member| member.name = None);
    let expected = "the member on 0000000000000003 is kept: its node was forgotten, and \
         auto_remove is off";
    assert_eq!(blocker_messages(&desired(3), &world), [expected]);
}
