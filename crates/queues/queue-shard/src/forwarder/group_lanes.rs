//! Gives each full message group of a target its own lane, so that it holds back no other key.
//!
//! A refusal does not say why. In a target that limits its groups, the refused letter is therefore
//! moved to the lane of its key, and later letters with that key follow it until the lane is empty. If
//! the whole target is full, the main lane stops once there are [`MAX_LANES`].

use message::group::{group_id, group_key};
use model::id::QueueId;
use model::message::Message;
use model::scheduling::{GroupBy, GroupId};

use super::Forwarder;

/// Each pump visits every lane.
const MAX_LANES: usize = 1024;

/// A target, and the key of the letters in a group's lane. The main lane has no key.
pub(super) type LaneId = (QueueId, Option<GroupId>);

fn key_of(by: &GroupBy, message: &Message) -> Option<GroupId> {
    group_key(by, message).as_deref().map(group_id)
}

impl Forwarder {
    /// The lane of the group of `message`, if it has one.
    fn find_group_lane(&self, target: QueueId, message: &Message) -> Option<LaneId> {
        let (_, any) = self.lanes.range((target, Some(GroupId(0)))..).next()?;
        let id = (target, Some(key_of(any.limited_by.as_ref()?, message)?));
        self.lanes.contains_key(&id).then_some(id)
    }

    /// The lane for a letter that has just been routed. It must not overtake those in the main lane.
    pub(super) fn lane_for(&self, target: QueueId, message: &Message) -> LaneId {
        let main = (target, None);
        let is_clear = || self.lanes.get(&main).is_none_or(|lane| lane.backlog.is_empty());
        self.find_group_lane(target, message).filter(|_| is_clear()).unwrap_or(main)
    }

    /// Moves the first letter of a main lane, which is `message`, to the lane of its group. Returns
    /// `false` if it is to be sent from the main lane.
    pub(super) fn divert(&mut self, id: LaneId, message: &Message) -> bool {
        let (target, None) = id else { return false };
        let (existing, has_room) =
            (self.find_group_lane(target, message), self.lanes.len() < MAX_LANES);
        let main = self.lanes.get_mut(&id).expect("lanes outlive a pass");
        let by = main.limited_by.as_ref().filter(|_| main.is_refused && has_room);
        let new = by.and_then(|by| key_of(by, message)).map(|key| (target, Some(key)));
        let Some(group) = existing.or(new) else { return false };
        let letter = main.backlog.pop_front();
        // After a change of the target's key, `existing` can have missed the lane.
        if !self.lanes.contains_key(&group) {
            let lane = self.lanes.get_mut(&id).expect("found above").split_off();
            self.lanes.insert(group, lane);
        }
        self.lanes.get_mut(&group).expect("found or added above").backlog.extend(letter);
        true
    }
}
